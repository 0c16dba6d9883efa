# Four members at four sites and a client, for `dwcp links predict -f examples/sites.yaml`.
# The delays are examples: one way, in milliseconds. Replace them with half of your ping times.
members: [frankfurt, virginia, oregon, singapore]
client: frankfurt
trust: Byzantine
persist_ms: 0.3
one_way_ms:
  frankfurt: {virginia: 44, oregon: 71, singapore: 80}
  virginia: {oregon: 33, singapore: 108}
  oregon: {singapore: 83}

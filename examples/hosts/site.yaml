# One site of a cluster of several (docs/how-to/sites.md). `dwcp up -f` prints the site's line.
# Then add the policy, with the lines of all sites, and apply the file again.
apiVersion: dwcp.dev/v1alpha1
kind: DWCPCluster
metadata:
  name: ledger
spec:
  site:
    name: paris
    address: 127.0.0.1:7100

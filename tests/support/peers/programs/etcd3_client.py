"""Uses the Python client `etcd3`: run it with the endpoint's port."""

import sys

import etcd3


def main() -> None:
    client = etcd3.client("127.0.0.1", int(sys.argv[1]), timeout=20)
    client.put("py/ready", "yes")
    print("ready", flush=True)

    events, cancel = client.watch_prefix("py/k")
    for number in range(10):
        client.put(f"py/k{number}", str(number))
    watched_keys = [next(events).key.decode() for _ in range(10)]
    cancel()
    assert watched_keys == [f"py/k{number}" for number in range(10)], watched_keys
    print("ok: a watch sees every write in order")
    assert [value for value, _ in client.get_prefix("py/k")] == [
        b"%d" % number for number in range(10)
    ]
    print("ok: a prefix is read")

    transactions = client.transactions
    succeeded, _ = client.transaction(
        compare=[transactions.value("py/k1") == "1"],
        success=[transactions.put("py/k1", "one")],
        failure=[transactions.delete("py/k1")],
    )
    assert succeeded
    assert not client.replace("py/k1", "1", "two")
    assert client.get("py/k1")[0] == b"one"
    print("ok: transactions compare and write")

    lease = client.lease(60)
    client.put("py/leased", "x", lease=lease)
    assert lease.remaining_ttl > 50
    assert lease.keys == [b"py/leased"]
    lease.revoke()
    assert client.get("py/leased") == (None, None)
    print("ok: a key goes with its lease")

    with client.lock("py/lock", ttl=60) as held:
        assert held.is_acquired()
        assert not client.lock("py/lock", ttl=60).acquire(timeout=0)
    print("ok: a lock keeps others out")


main()

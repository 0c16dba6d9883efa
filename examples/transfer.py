"""Move money between two accounts. No money is lost or created, however many copies run at once.

Usage: python transfer.py FROM TO AMOUNT...
"""

import sys

import dwcp


def transfer(client: dwcp.SyncClient, source: str, target: str, amount: int) -> None:
    """Change both balances in one transaction. It is retried if another program was faster."""

    def move(balances: dict[str, bytes]) -> dict[str, str]:
        left = int(balances.get(source, 0)) - amount
        if left < 0 or amount <= 0 or source == target:
            raise ValueError(f"cannot move {amount} from {source} to {target}")
        return {source: str(left), target: str(int(balances.get(target, 0)) + amount)}

    new = client.update([source, target], move)
    print(f"{source} has {new[source]}, {target} has {new[target]}", flush=True)


source, target, *amounts = sys.argv[1:]
with dwcp.SyncClient.from_directory(".dwcp") as client:
    for amount in amounts:
        transfer(client, f"accounts/{source}", f"accounts/{target}", int(amount))

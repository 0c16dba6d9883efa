"""`dwcp lease`: manages leases, with the same output as etcdctl."""

from __future__ import annotations

import base64

import click

from dwcp_cli.common.options import Duration
from dwcp_cli.data.keys import (
    EXIT_HELP,
    LEASE_ID,
    Source,
    lease_text,
    options,
    print_result,
    with_client,
)


@click.group()
def lease() -> None:
    """Create, renew, list and revoke leases. When a lease ends, its keys are deleted."""


@lease.command(epilog=EXIT_HELP)
@click.argument("ttl_s", metavar="DURATION", type=Duration(1, whole=True))
@options
def grant(ttl_s: int, *, source: Source, output: str, timeout_s: float) -> None:
    """Create a lease that lasts DURATION, such as 60s."""
    done = with_client(source, timeout_s, lambda client: client.lease_grant(ttl_s))
    if output != "table":
        print_result(done.header, {"id": done.id, "ttl": done.ttl_s}, output)
    else:
        click.echo(f"lease {lease_text(done.id)} granted with TTL({done.ttl_s}s)")


@lease.command(epilog=EXIT_HELP)
@click.argument("lease_id", metavar="ID", type=LEASE_ID)
@options
def revoke(lease_id: int, *, source: Source, output: str, timeout_s: float) -> None:
    """Revoke a lease and delete its keys."""
    header = with_client(source, timeout_s, lambda client: client.lease_revoke(lease_id))
    if output != "table":
        print_result(header, {}, output)
    else:
        click.echo(f"lease {lease_text(lease_id)} revoked")


@lease.command(name="keep-alive", epilog=EXIT_HELP)
@click.argument("lease_id", metavar="ID", type=LEASE_ID)
@options
def keep_alive(lease_id: int, *, source: Source, output: str, timeout_s: float) -> None:
    """Renew a lease once, for its full time to live."""
    done = with_client(source, timeout_s, lambda client: client.lease_keep_alive(lease_id))
    if output != "table":
        print_result(done.header, {"id": done.id, "ttl": done.ttl_s}, output)
    elif done.ttl_s:
        click.echo(f"lease {lease_text(lease_id)} keepalived with TTL({done.ttl_s})")
    else:
        click.echo(f"lease {lease_text(lease_id)} expired or revoked.")


@lease.command(epilog=EXIT_HELP)
@click.argument("lease_id", metavar="ID", type=LEASE_ID)
@click.option("--keys", is_flag=True, help="Print its keys too.")
@options
def timetolive(lease_id: int, *, keys: bool, source: Source, output: str, timeout_s: float) -> None:
    """Print a lease's remaining time to live."""
    result = with_client(
        source, timeout_s, lambda client: client.lease_time_to_live(lease_id, keys=keys)
    )
    name = lease_text(lease_id)
    if output != "table":
        fields = {"id": result.id, "ttl": result.ttl_s, "granted-ttl": result.granted_ttl_s}
        attached_keys = {"keys": [base64.b64encode(key).decode() for key in result.keys]}
        print_result(result.header, {**fields, **attached_keys} if keys else fields, output)
    elif result.ttl_s < 0:
        click.echo(f"lease {name} already expired")
    else:
        line = f"lease {name} granted with TTL({result.granted_ttl_s}s), remaining({result.ttl_s}s)"
        attached = [key.decode(errors="backslashreplace") for key in result.keys]
        click.echo(f"{line}, attached keys([{' '.join(attached)}])" if keys else line)


@lease.command(name="list", epilog=EXIT_HELP)
@options
def list_(*, source: Source, output: str, timeout_s: float) -> None:
    """Print the ids of all leases."""
    result = with_client(source, timeout_s, lambda client: client.leases())
    if output != "table":
        print_result(
            result.header, {"leases": [{"id": lease_id} for lease_id in result.ids]}, output
        )
    else:
        click.echo(f"found {len(result.ids)} leases")
        for lease_id in result.ids:
            click.echo(lease_text(lease_id))

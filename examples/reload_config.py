"""A service that reloads its configuration when a key below config/ changes.

Usage: python reload_config.py, and then: dwcp put config/greeting Hi
"""

import asyncio

import dwcp


class Greeter:
    """The service. It keeps its settings while the cluster cannot be reached."""

    def configure(self, settings: dwcp.Snapshot) -> None:
        """Apply the settings. Keys that were written in one transaction change together."""
        self.greeting = settings.get("config/greeting", b"Hello").decode()
        self.audience = settings.get("config/audience", b"world").decode()

    def greet(self) -> str:
        """Answer a request."""
        return f"{self.greeting}, {self.audience}!"


async def main() -> None:
    """Configure the service at the start, and again after each change."""
    service = Greeter()
    async with dwcp.Client.from_directory(".dwcp") as client, client.mirror("config/") as config:
        async for settings in config.snapshots():
            service.configure(settings)
            print(service.greet(), flush=True)


asyncio.run(main())

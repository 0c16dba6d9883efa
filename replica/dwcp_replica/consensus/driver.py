"""The interface of a consensus protocol (PBFT or Raft) on top of the shared core.

A driver decides who leads, which messages carry entries and votes, and when a timeout has passed.
Everything else is shared: the chain, certificates, the counting of votes, evidence, checkpoints,
catch-up and the records on disk. Both protocols thus give the same guarantees with the same code.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from dwcp_replica.consensus.core import Core, Setup
from dwcp_replica.consensus.draw import Draw

CoreT = TypeVar("CoreT", bound=Core)

Handler = Callable[[Core, int, Any], None]
"""Called with the core, the sender's number and the message."""


@dataclass(frozen=True, slots=True)
class ProtocolDriver(Generic[CoreT]):
    """A protocol, as functions on the core.

    - `create`: make the core of an epoch, with the protocol's own state
    - `handlers`: by message class
    - `resume`: restore the view after a restart. The argument is the view that was entered last.
    - `begin`: called at the first tick
    - `on_tick`: do what is due
    - `deadline_ms`: when the next tick is needed, in core time
    - `restored`: a missing state has been fetched
    - `read`: a ReadIndex has arrived
    - `hand_over`: give up the lead, to a certain member or to any
    - `follow_up`: called after every event, for everything that it may have made possible
    """

    create: Callable[[Setup, Draw | None], CoreT]
    handlers: Mapping[type[Any], Callable[[CoreT, int, Any], None]]
    resume: Callable[[CoreT, int], None]
    begin: Callable[[CoreT], None]
    on_tick: Callable[[CoreT], None]
    deadline_ms: Callable[[CoreT], int]
    restored: Callable[[CoreT], None]
    read: Callable[[CoreT, bytes], None]
    hand_over: Callable[[CoreT, int | None], None]
    follow_up: Callable[[CoreT], None]

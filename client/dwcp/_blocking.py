"""Turns asynchronous objects into blocking ones, with the same signatures and documentation.

The asynchronous objects live on an event loop in a thread of their own. A `Twin` stands for one of
them in other threads, and lets that loop do everything, even reading an attribute.
"""

from __future__ import annotations

import asyncio
import inspect
import re
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import contextmanager
from functools import partial, wraps
from queue import Empty, SimpleQueue
from typing import Any, ClassVar, Concatenate, Final, Generic, ParamSpec, Self, TypeVar, cast

from dwcp import errors, system

JOIN_S_MAX: Final = 10.0

_P = ParamSpec("_P")
_T = TypeVar("_T")
_Jobs = SimpleQueue[Callable[[], None] | None]


def _work_off(jobs: _Jobs) -> None:
    while True:
        try:
            job = jobs.get(timeout=system.BLOCK_S_MAX)
        except Empty:
            continue
        if job is None:
            return
        job()


def _complete(future: Future[_T], function: Callable[[], _T]) -> None:
    try:
        future.set_result(function())
    except Exception as error:  # noqa: BLE001 - raised in the thread that waits
        future.set_exception(error)


class LoopThread:
    """An event loop in a thread of its own. Any other thread may give it work."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # so that no work arrives after the loop was told to stop
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._stopping = asyncio.Event()
        self._local = threading.local()

    @property
    def is_running(self) -> bool:
        """Whether the loop accepts work."""
        return self._loop is not None

    def start(self) -> None:
        """Start the thread. Raises ClientClosed if it was started before."""
        if self._thread is not None:
            raise errors.ClientClosed("a client can be started only once: create a new one")
        self._loop = loop = asyncio.new_event_loop()

        def serve() -> None:
            with asyncio.Runner(loop_factory=lambda: loop) as runner:  # cancels what is left
                runner.run(self._stopping.wait())

        self._thread = threading.Thread(target=serve, name="dwcp", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """End the thread. Calls that still wait raise ClientClosed."""
        self._check_is_free()
        with self._lock:
            loop, self._loop = self._loop, None
        if loop is not None and self._thread is not None:
            loop.call_soon_threadsafe(self._stopping.set)
            self._thread.join(JOIN_S_MAX)
            assert not self._thread.is_alive(), "the client's event loop did not stop"

    def run(self, function: Callable[..., Awaitable[_T]], /, *args: Any, **kwargs: Any) -> _T:
        """Await a function on the loop. If the caller is interrupted, it is cancelled.

        Callbacks among the arguments run in the caller's thread, so that they may block and use the
        client. The function gets them as `async def`.
        """
        self._check_is_free()
        jobs, running = _Jobs(), threading.Lock()

        async def in_caller(callback: Callable[..., Any], *values: Any) -> Any:
            outcome, done = Future[Any](), Future[None]()
            done.set_running_or_notify_cancel()  # so that it cannot be cancelled
            outcome.add_done_callback(lambda _: done.set_result(None))
            jobs.put(partial(_complete, outcome, partial(callback, *values)))
            await asyncio.wrap_future(done)  # asyncio's futures cannot hold every exception
            return outcome.result()

        def passed(value: Any) -> Any:
            return partial(in_caller, value) if callable(value) else value

        async def awaited() -> _T:
            with running:
                named = {name: passed(value) for name, value in kwargs.items()}
                return await function(*map(passed, args), **named)

        with self._lock:
            if self._loop is None:
                raise errors.ClientClosed("the client is not running: use it inside `with`")
            future = asyncio.run_coroutine_threadsafe(awaited(), self._loop)
        try:
            future.add_done_callback(lambda _: jobs.put(None))
            _work_off(jobs)
            return future.result()
        except CancelledError:
            raise errors.ClientClosed("the client was closed during this call") from None
        finally:
            # Let it clean up, before the caller closes the client: a waiter has to leave its queue.
            if future.cancel() and running.acquire(timeout=JOIN_S_MAX):
                running.release()

    def call(self, function: Callable[..., _T], /, *args: Any, **kwargs: Any) -> _T:
        """Call a function on the loop. Without a running loop, nothing competes with the caller."""
        future = Future[_T]()
        job = partial(_complete, future, partial(function, *args, **kwargs))
        if (jobs := getattr(self._local, "jobs", None)) is not None:
            jobs.put(job)
        elif threading.current_thread() is self._thread or not self._schedule(job):
            job()
        return future.result()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Let the loop do nothing but this thread's `call`s while a block runs."""
        jobs = _Jobs()
        if self._is_holding_loop() or not self._schedule(partial(_work_off, jobs)):
            yield
            return
        try:
            self._local.jobs = jobs
            yield
        finally:
            self._local.jobs = None
            jobs.put(None)

    def _schedule(self, job: Callable[[], None]) -> bool:
        with self._lock:
            if self._loop is not None:
                self._loop.call_soon_threadsafe(job)
            return self._loop is not None

    def _check_is_free(self) -> None:
        if self._is_holding_loop():
            raise RuntimeError(
                "this call would wait forever, because the client is paused inside `doc.edit()`: "
                "make the call before or after the block"
            )

    def _is_holding_loop(self) -> bool:
        is_pausing = getattr(self._local, "jobs", None) is not None
        return is_pausing or threading.current_thread() is self._thread


class Twin:
    """The blocking form of the class `of`. Each annotated name reads that class's attribute."""

    _by_class: ClassVar[dict[type, type[Twin]]] = {}

    def __init_subclass__(cls, of: type | None = None) -> None:
        super().__init_subclass__()
        if of is not None:
            Twin._by_class[of] = cls
        for name in inspect.get_annotations(cls):
            setattr(cls, name, _attribute(name, getattr(of, name, None)))

    def __init__(self, inner: Any, thread: LoopThread) -> None:
        self._inner, self._thread = inner, thread

    def _twin_of(self, value: Any) -> Any:
        twin = next(filter(None, map(self._by_class.get, type(value).__mro__)), None)
        return value if twin is None else twin(value, self._thread)


class ContextTwin(Twin):
    """Offers `with` for `async with`."""

    def __enter__(self) -> Self:
        entered = threading.Event()

        async def enter() -> None:
            await self._inner.__aenter__()
            entered.set()

        try:
            self._thread.run(enter)
        except BaseException:
            if entered.is_set():  # Ctrl-C came too late to cancel it, and `with` will not exit
                self.__exit__(None, None, None)
            raise
        return self

    def __exit__(self, *error: object) -> None:
        if self._thread.is_running:
            self._thread.run(lambda: self._inner.__aexit__(*error))


class IteratorTwin(Twin, Generic[_T]):
    """Offers `for` for `async for`."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> _T:
        try:
            return cast("_T", self._thread.run(self._inner.__anext__))
        except StopAsyncIteration:
            raise StopIteration from None


def blocking(
    method: Callable[Concatenate[Any, _P], Awaitable[_T]],
) -> Callable[Concatenate[Any, _P], _T]:
    """The twin of an `async def` method."""
    return cast("Callable[Concatenate[Any, _P], _T]", _forwarding(method))


def plain(method: Callable[Concatenate[Any, _P], _T]) -> Callable[Concatenate[Any, _P], _T]:
    """The twin of a method that does not wait."""
    return cast("Callable[Concatenate[Any, _P], _T]", _forwarding(method))


def returning(
    _twin: type[_T], method: Callable[Concatenate[Any, _P], object]
) -> Callable[Concatenate[Any, _P], _T]:
    """The twin of a method whose result has a twin, too. Only type checkers need its class."""
    return cast("Callable[Concatenate[Any, _P], _T]", _forwarding(method))


def like(method: Callable[..., Any]) -> Callable[[_T], _T]:
    """Give a function the signature and the documentation of an asynchronous method."""

    def decorate(function: Any) -> Any:
        text = re.sub(r"\(await ([\w.]+\([^()]*\))\)", r"\1", method.__doc__ or "")
        text = re.sub(r"await |async (?=with|for)|\ba(?=next\()|asynchronous ", "", text)
        wraps(method)(function).__doc__ = text.replace("dwcp.Client.", "dwcp.SyncClient.")
        return function

    return decorate


def _forwarding(method: Callable[..., Any]) -> Any:
    waits = inspect.iscoroutinefunction(method)
    execute: Callable[..., Any] = LoopThread.run if waits else LoopThread.call

    @like(method)
    def call(self: Twin, /, *args: Any, **kwargs: Any) -> Any:
        positional = [_inner_of(value) for value in args]
        named = {name: _inner_of(value) for name, value in kwargs.items()}
        return self._twin_of(execute(self._thread, method, self._inner, *positional, **named))

    return call


def _inner_of(value: object) -> object:
    return value._inner if isinstance(value, Twin) else value


def _attribute(name: str, original: object) -> property:
    def read(self: Twin) -> Any:
        return self._twin_of(self._thread.call(getattr, self._inner, name))

    return property(read, doc=original.__doc__ if isinstance(original, property) else None)

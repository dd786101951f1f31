"""The login function of an attached program, as an authentication plugin of the broker."""

from collections.abc import Awaitable, Callable, Iterable

from amqtt.contexts import BaseContext
from amqtt.plugins.authentication import AnonymousAuthPlugin
from amqtt.plugins.base import BaseAuthPlugin, BaseTopicPlugin

from broker_ext.access.errors import LoginCheckError, LoginRefusedError
from broker_ext.access.login_queue import LoginQueue, PendingLogin
from broker_ext.attach.broker_side.logins import RemoteLogins
from broker_ext.attach.frames import LoginRequest
from broker_ext.plugin.login_function import FAILS, PLAIN_CALLS_MAX, LoginFailureLog, ProgramLogin
from broker_ext.wire import Reason


class _ProgramQueue(LoginQueue):
    """Waits for a program before queueing a login, or a deploy would look like a slow function."""

    def __init__(self, require_program: Callable[[], Awaitable[None]]) -> None:
        super().__init__(PLAIN_CALLS_MAX)
        self._require_program = require_program

    async def ask[T](self, login: PendingLogin, check: Callable[[], Awaitable[T]]) -> T:
        await self._require_program()
        return await super().ask(login, check)


class AttachedLogin(ProgramLogin):
    """The amqtt plugin that asks the ``login`` function of ``DurableBroker(attach=True)``.

    Add ``broker_ext.AttachedLogin: {}`` to the ``plugins`` of the broker's configuration. While no
    such program is attached, a login waits for 10 seconds, and then gets "server unavailable".
    """

    def __init__(self, context: BaseContext) -> None:
        super().__init__(context)
        self.queue = _ProgramQueue(self._require_program)
        self.programs = RemoteLogins(self.queue.set_calls_max)
        self._failures = LoginFailureLog()

    async def _require_program(self) -> None:
        if not await self.programs.wait_for_program():
            raise self._unavailable("is in no attached program")

    def _unavailable(self, cause: str) -> LoginRefusedError:
        self._failures.log(cause)
        return LoginRefusedError(Reason.SERVER_UNAVAILABLE, "the login function is unavailable")

    async def _call(self, user: str, password: str, client_id: str) -> bool:
        reply = await self.programs.ask(LoginRequest(user, password, client_id))
        process = f"process {name}" if (name := self.programs.failing) else "its process"
        if reply is None:
            raise self._unavailable(f"has not answered: {process} has ended or is frozen")
        if reply.result in {"accepted", "refused"}:
            return reply.result == "accepted"
        self._failures.log(f"fails in {process}: the attached program's log says why")
        if reply.result == "failed":
            raise LoginCheckError(FAILS)
        raise LoginRefusedError(Reason.SERVER_UNAVAILABLE, FAILS)


def remote_logins(plugins: Iterable[object]) -> RemoteLogins | None:
    """Return the programs of a broker's ``AttachedLogin``, or None without that plugin."""
    return next((one.programs for one in plugins if isinstance(one, AttachedLogin)), None)


def protecting_plugins(classes: Iterable[type]) -> set[str]:
    """Name the plugins that check logins or topics. A login function counts as AttachedLogin."""
    return {
        (AttachedLogin if issubclass(one, ProgramLogin) else one).__name__
        for one in classes
        if issubclass(one, BaseAuthPlugin | BaseTopicPlugin) and one is not AnonymousAuthPlugin
    }

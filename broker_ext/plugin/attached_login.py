"""The login function of an attached program, as an authentication plugin of the broker."""

from __future__ import annotations

from collections.abc import Iterable

from amqtt.contexts import BaseContext

from broker_ext.access.errors import LoginCheckError, LoginRefusedError
from broker_ext.attach.frames import LoginRequest
from broker_ext.attach.logins import RemoteLogins
from broker_ext.plugin.login_function import FAILS, LoginFailureLog, ProgramLogin
from broker_ext.wire import Reason


class AttachedLogin(ProgramLogin):
    """The amqtt plugin that asks the ``login`` function of ``DurableBroker(attach=True)``.

    Add ``broker_ext.AttachedLogin: {}`` to the ``plugins`` of the broker's configuration. While no
    such program is attached, a login waits for 10 seconds, and then gets "server unavailable".
    """

    def __init__(self, context: BaseContext) -> None:
        super().__init__(context)
        self.programs = RemoteLogins(self.queue.set_calls_max)
        self._failures = LoginFailureLog()

    async def _call(self, user: str, password: str, client_id: str) -> bool:
        reply = await self.programs.ask(LoginRequest(user, password, client_id))
        if reply is None:
            self._failures.log("is in no attached program")
            raise LoginRefusedError(Reason.SERVER_UNAVAILABLE, "the login function is unavailable")
        if reply.result in {"accepted", "refused"}:
            return reply.result == "accepted"
        self._failures.log("fails: the attached program's log says why")
        if reply.result == "failed":
            raise LoginCheckError(FAILS)
        raise LoginRefusedError(Reason.SERVER_UNAVAILABLE, FAILS)


def remote_logins(plugins: Iterable[object]) -> RemoteLogins | None:
    """Return the programs of a broker's ``AttachedLogin``, or None without that plugin."""
    return next((one.programs for one in plugins if isinstance(one, AttachedLogin)), None)

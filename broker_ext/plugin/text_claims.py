"""Makes amqtt's JWT topic plugin read a text claim as one filter.

The plugin iterates over a claim, so it takes each character of ``"sensors/#"`` for a filter, and
the ``#`` allows every topic. The correction is made on the plugin itself, so that it also applies
when a subclass or the host program calls the check.
"""

from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final

from amqtt.plugins import TopicMatcher

from broker_ext.plugin.answers import final_answer
from broker_ext.plugin.authenticators import JWT_PLUGIN

_claim: Final[ContextVar[object]] = ContextVar("claim", default=None)
"""The claim of the current question. The plugin verifies the token before it matches a filter."""


class _ClaimMatcher(TopicMatcher):
    _instance = None  # amqtt's class is a singleton

    @staticmethod
    def is_topic_allowed(topic: str, a_filter: str) -> bool:
        claim = _claim.get()
        whole = claim if isinstance(claim, str) and len(a_filter) == 1 else a_filter
        return bool(TopicMatcher.is_topic_allowed(topic, whole))


def correct_text_claims(plugin: Any) -> None:
    """Correct a topic plugin, if it is amqtt's JWT plugin or a subclass."""
    is_jwt = JWT_PLUGIN in {kind.__module__ for kind in type(plugin).__mro__}
    if not is_jwt or type(getattr(plugin, "topic_matcher", None)) is not TopicMatcher:
        return  # a broker may start again, and a subclass may match topics in its own way
    import jwt  # noqa: PLC0415 - the plugin has imported it

    check = plugin.topic_filtering

    async def topic_filtering(*, session: Any = None, action: Any = None, **question: Any) -> Any:
        claim = None
        with suppress(jwt.PyJWTError):
            claims = jwt.decode(session.password or "", options={"verify_signature": False})
            claim = claims.get(getattr(plugin.config, f"{action}_claim", ""))
        token = _claim.set(claim)
        try:
            return await final_answer(check(session=session, action=action, **question))
        finally:
            _claim.reset(token)

    plugin.topic_matcher, plugin.topic_filtering = _ClaimMatcher(), topic_filtering

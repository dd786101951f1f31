"""Adds timers, commands and a new vendor to a finished script, whose own draws stay the same."""

from tests.simulation import swarm
from tests.simulation.commands.script import CommandScript
from tests.simulation.timers.script import DelayScript, SilenceScript
from tests.simulation.vendor_script import VendorScript

SCRIPTS = {
    "delays": DelayScript,
    "silence": SilenceScript,
    "commands": CommandScript,
    "vendor": VendorScript,
}


def draw(script, sender):
    """Give some plans the features of ``swarm.ADDITIONS``."""
    plan = script.plan
    for feature, (share, kinds, without) in swarm.ADDITIONS.items():
        if feature == "vendor" and not script.has("webhook"):
            continue
        chance = plan.chance(f"timers: {feature}")
        if plan.kind in kinds and not any(map(script.has, without)) and chance.random() < share:
            plan.features.append(feature)
            if not plan.handlers:  # a refusal would be one more reason for a call to fail
                plan.options |= swarm.draw_options(feature, chance)
            if "wills" not in plan.features and chance.random() < 0.8:
                plan.options.setdefault("will_recovery_delay", chance.choice([1, 3]))
            SCRIPTS[feature](script, sender).write()

"""Makes a failing plan smaller, for as long as it breaks the same rule."""

from dataclasses import replace


def _without(mapping, *keys):
    return {key: value for key, value in mapping.items() if key not in keys}


class _Shrinker:
    def __init__(self, plan, fails, runs_max):
        self.plan = plan
        self._fails = fails
        self._runs_left = runs_max

    def tries(self, **changes):
        """Keep a change if the plan still fails with it."""
        plan = replace(self.plan, **changes)
        if plan == self.plan or not self._runs_left:
            return False
        self._runs_left -= 1
        if self._fails(plan):
            self.plan = plan
        return self.plan is plan

    def drop_steps(self):
        size = max(len(self.plan.steps) // 3, 1)
        while size:
            end = len(self.plan.steps)
            while end > 0:
                steps, begin = self.plan.steps, max(end - size, 0)
                rest = steps[end:]
                # the others keep their times, unless the steps were only a moment apart
                gap_s = sum(step.after_s for step in steps[begin:end])
                if rest:
                    rest[0] = rest[0]._replace(after_s=round(rest[0].after_s + gap_s, 5))
                self.tries(steps=steps[:begin] + rest)
                end = begin
            size //= 2

    def drop_settings(self):
        if not self.tries(constants={}):
            for name in self.plan.constants:
                self.tries(constants=_without(self.plan.constants, name))
        needed = ["history_filters"] if "followers" in self.plan.features else []
        for name in _without(self.plan.options, *needed):
            self.tries(options=_without(self.plan.options, name))
        for name in self.plan.handlers:
            self.tries(handlers=_without(self.plan.handlers, name))
        acting = {step.who for step in self.plan.steps}
        self.tries(clients={name: one for name, one in self.plan.clients.items() if name in acting})
        for name, traits in self.plan.clients.items():
            for trait in _without(traits, "follows", "listens"):
                self.tries(
                    clients=self.plan.clients | {name: _without(self.plan.clients[name], trait)}
                )

    def simplify_steps(self):
        for index in range(len(self.plan.steps)):
            step = self.plan.steps[index]
            if step.after_s > 0.2:
                self._replace(index, after_s=0.1)
            while (count := self.plan.steps[index].arguments.get("count", 1)) > 1:
                arguments = self.plan.steps[index].arguments
                if not self._replace(index, arguments=arguments | {"count": count // 2}):
                    break

    def _replace(self, index, **changes):
        steps = list(self.plan.steps)
        steps[index] = steps[index]._replace(**changes)
        return self.tries(steps=steps)


def shrink(plan, fails, runs_max):
    """Return a smaller plan for which ``fails(plan)`` is true, in at most ``runs_max`` runs."""
    shrinker = _Shrinker(plan, fails, runs_max)
    shrinker.drop_steps()
    shrinker.drop_settings()
    shrinker.simplify_steps()
    shrinker.drop_steps()
    return shrinker.plan

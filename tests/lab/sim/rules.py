"""The rules that decide when weights move, and when routes and groups change. `tests.lab.sim.ablation` tries each.

A comment beside each rule's code gives its reason, and names its test.
"""

from typing import NamedTuple


class Rule(NamedTuple):
    """A text in a file of the product, a replacement that disables it, and words from the name of a test that fails."""

    file: str
    text: str
    without: str
    needed_by: str


RULES = {
    "plan-for-new-facts": Rule(
        "mesh/placement/planner.py", "not view.has_same_facts(self._planned_view)", "False", "a_changed_fact"
    ),
    "plan-after-drift": Rule("mesh/placement/planner.py", "if not view.busy:", "if True:", "a_drift_away"),
    "plan-for-new-counts": Rule(
        "mesh/placement/planner.py", "if view.use.version != self.use_version:", "if False:", "within_a_minute"
    ),
    "changes-back-off": Rule("mesh/placement/demand.py", "self._changed_blocks *= 2", "pass", "take_turns"),
    "no-new-facts-while-moving": Rule("mesh/placement/planner.py", "if view.moving:", "if False:", "disturbed_speeds"),
    "no-plan-while-moving": Rule(
        "mesh/placement/planner.py", "(view.moving or is_unsure)", "is_unsure", "is_left_alone"
    ),
    "no-plan-while-unmeasured": Rule(
        "mesh/placement/planner.py", "(view.moving or is_unsure)", "view.moving", "is_left_alone"
    ),
    "no-shrinking-while-unmeasured": Rule(
        "mesh/placement/planner.py", "is_over and not (is_unsure and works(mesh, current))", "is_over", "keeps_paging"
    ),
    "no-plan-for-a-restart": Rule(
        "mesh/placement/planner.py", "before.has_same_nodes(self._present())", "False", "restarts_in_turn"
    ),
    "no-plan-for-a-reboot": Rule(
        "mesh/placement/planner.py", "if has_lost_plans and", "if False and", "restarts_in_turn"
    ),
    "resume-last-plan": Rule("mesh/placement/planner.py", "self._last = last", "self._last = None", "power_cut"),
    "resume-after-late-peers": Rule(
        "mesh/placement/planner.py",
        "(is_over and may_resume(mesh, current, me, self._last))",
        "False",
        "comes_back_late",
    ),
    "first-plan-awaits-properties": Rule(
        "mesh/placement/planner.py", "now if view.whole else", "now if True else", "hears_of_the_others"
    ),
    "first-plan-awaits-links": Rule("mesh/placement/planner.py", "if view.timing:", "if False:", "first_plan_waits"),
    "first-plans-take-turns": Rule(
        "mesh/placement/planner.py",
        "SETTINGS.turn_s * self._newcomers(view).index(self._node)",
        "0",
        "one_first_plan",
    ),
    "first-plan-awaits-starting-nodes": Rule(
        "mesh/placement/planner.py", "if view.starting and not", "if False and not", "that_start_with_it"
    ),
    "first-plan-goes-first": Rule(
        "mesh/placement/planner.py", "if self._newcomers(view):", "if False:", "one_first_plan"
    ),
    "first-plan-needs-no-consent": Rule(
        "mesh/placement/planner.py", "self._plans_for_others = False", "pass", "a_silent_one"
    ),
    "one-search-serves-all": Rule(
        "mesh/placement/planner.py", "return self.searches.has_kept(self._state)", "return False", "a_search_or_two"
    ),
    "own-routing-is-searched-for": Rule("mesh/placement/planner.py", "len(view.busy) <= 1", "False", "only_it_knows"),
    "missing-expert-is-urgent": Rule("mesh/placement/planner.py", "elif urgent:", "elif False:", "within_seconds"),
    "wait-for-a-reboot": Rule("mesh/placement/planner.py", "elif gone:", "elif False:", "a_rebooting_peer"),
    "wait-for-calm": Rule(
        "mesh/placement/planner.py", "wait_s = SETTINGS.calm_s", "wait_s = 0.0", "half_of_an_exchange"
    ),
    "wait-after-power-cut": Rule("mesh/placement/planner.py", "if self._last is not None:", "if False:", "power_cut"),
    "wait-for-starting-nodes": Rule(
        "mesh/placement/planner.py", "if view.starting else", "if False else", "still_loading"
    ),
    "passes-take-turns": Rule(
        "mesh/placement/planner.py",
        "SETTINGS.turn_s * names.index(self._node)",
        "0",
        "both_page_everything",
    ),
    "plan-saves-margin": Rule("mesh/placement/planner.py", "gain < SETTINGS.margin", "gain <= 0", "may_be_noise"),
    "peers-must-see-a-gain": Rule(
        "mesh/placement/judging.py",
        "cost_s(mesh, proposed, current) >= cost_s(mesh, current, current)",
        "False",
        "sees_no_gain",
    ),
    "no-plan-that-is-undone": Rule(
        "mesh/placement/judging.py", "not _would_undo(mesh, current, proposed, node)", "True", "only_to_drop_it"
    ),
    "second-copy-has-worth": Rule(
        "mesh/placement/search/plan.py", "SETTINGS.second_copy_worth * once", "0", "sees_no_gain"
    ),
    "cuts-can-move": Rule(
        "mesh/placement/search/plan.py", "SETTINGS.burst_worth * centered.saved_s", "0", "lets_a_burst"
    ),
    "plan-repays-transfer": Rule(
        "mesh/placement/search/plan.py", "* float(lacking) + move_s", "* float(lacking)", "their_kv_cache_too"
    ),
    "plan-does-no-harm": Rule(
        "mesh/placement/search/plan.py", "if _does_no_harm(mesh, plan, unchanged) and", "if", "no_node_slower"
    ),
    "reshuffle-needs-more-gain": Rule("mesh/placement/search/plan.py", " * unrest", "", "in_an_idle_mesh"),
    "candidate-that-repairs": Rule(
        "mesh/placement/search/plan.py", "current.any() and not mesh.is_complete(current)", "False", "that_were_lost"
    ),
    "candidate-near-the-plan": Rule(
        "mesh/placement/search/plan.py", "current.any(axis=(1, 2)).sum() > 2", "False", "the_others_stay"
    ),
    "plan-outlasts-slowdown": Rule("mesh/placement/search/plan.py", "not mesh.slowed or", "True or", "slow_for_now"),
    "fetching-saves-margin": Rule(
        "mesh/placement/search/plan.py",
        "not SETTINGS.is_faster(best.cost_s, local.cost_s)",
        "False",
        "with_less_memory",
    ),
    "candidate-group-with-copies": Rule(
        "mesh/placement/search/plan.py", "if grouped.has_group:", "if False:", "modest_wired"
    ),
    "candidate-by-locality": Rule(
        "mesh/placement/search/plan.py", "mesh.demand is not None and len(mesh.nodes) > 1", "False", "stay_at_home"
    ),
    "candidate-that-pages": Rule("mesh/placement/search/plan.py", "if mesh.disks is None:", "if True:", "stays_slow"),
    "candidate-fills-empty-nodes": Rule("mesh/placement/search/plan.py", "if empty:", "if False:", "fetches_only"),
    "candidate-refills-storing-nodes": Rule(
        "mesh/placement/search/plan.py", "if storing:", "if False:", "join_a_group_together"
    ),
    "first-plan-joins-group": Rule("mesh/placement/search/plan.py", "if node in grouped]", "if False]", "fetches_only"),
    "shrinking-prepares-group": Rule(
        "mesh/placement/search/plan.py", "plans.append(_refilled(mesh, current, [node]))", "pass", "its_group_lacks"
    ),
    "shrinking-costs-no-more": Rule(
        "mesh/placement/search/plan.py",
        "if SETTINGS.is_no_slower(plan.cost_s, unchanged.cost_s)]",
        "]",
        "have_one_holder",
    ),
    "shrinking-does-no-harm": Rule(
        "mesh/placement/search/plan.py",
        "allowed if _does_no_harm(mesh, plan, unchanged)]",
        "allowed]",
        "only_a_slower_peer",
    ),
    "experts-stay-with-holder": Rule("mesh/placement/search/plan.py", "STAYS, 1.0)", "1.0, 1.0)", "another_sample"),
    "signal-outlasts-move": Rule(
        "mesh/placement/view.py",
        "min(SETTINGS.settle_s, max(_SETTLE_S_MIN, _SETTLE_SHARE * (now - self._began_s)))",
        "_SETTLE_S_MIN",
        "after_a_long_move",
    ),
    "signal-ends-if-stuck": Rule(
        "mesh/placement/view.py",
        "min(self._until_s, self._began_s + SETTINGS.moving_s_max)",
        "self._until_s",
        "never_ends",
    ),
    "unmeasured-nodes-are-avoided": Rule(
        "mesh/placement/view.py", "if self.unmeasured >= set(self.graph):", "if True:", "an_unmeasured_node"
    ),
    "peer-must-be-clearly-faster": Rule(
        "mesh/placement/cost/routing.py", "(1 - SETTINGS.peer_speed_trust) * own", "0 * own", "a_little_faster"
    ),
    "expert-calls-count-slower": Rule(
        "mesh/placement/cost/routing.py", "(CALLS_SLOWER - 1) * asks", "0 * asks", "_chain"
    ),
    "route-saves-margin": Rule(
        "mesh/placement/cost/routing.py", "route if is_faster else present", "route", "noise_does_not"
    ),
    "decode-takes-prefill-route": Rule(
        "mesh/placement/router.py", "self._decodes_as_fast(mesh, usual, shared)", "False", "as_fast_there"
    ),
    "prefill-route-stays": Rule(
        "mesh/placement/router.py",
        "route if SETTINGS.is_faster(prompt_token_s(route), prompt_token_s(now)) else now",
        "route",
        "route_of_long_prompts",
    ),
    "prefill-route-saves-margin": Rule(
        "mesh/placement/router.py",
        "not SETTINGS.is_faster(token_s, usual_token_s)",
        "token_s >= usual_token_s",
        "their_own_route",
    ),
    "short-pauses-are-hidden": Rule(
        "mesh/placement/group_machine.py", " or self.problem_wait_s < LASTING_S", "", "a_short_pause"
    ),
    "member-saves-margin": Rule("mesh/placement/cost/groups.py", "(1 - SETTINGS.margin) ** added *", "", "leaves_out"),
    "leader-stays": Rule("mesh/placement/cost/groups.py", "2 if node in leaders else 1", "1", "leader_changes"),
    "members-are-alike": Rule(
        "mesh/placement/cost/groups.py", " and _are_alike(mesh, [*team, node])", "", "far_slower_node"
    ),
    "group-replaces-expert-calls": Rule(
        "mesh/placement/cost/groups.py", "np.where(is_whole, 1.0, CALLS_SLOWER)", "1.0", "barely_beats"
    ),
    "no-verdict-while-moving": Rule(
        "mesh/placement/group_machine.py", "if seen.moving:", "if False:", "a_third_machine"
    ),
    "no-regrouping-while-moving": Rule(
        "mesh/placement/group_machine.py", "if placed.moving:", "if False:", "each_layer_that"
    ),
    "group-takes-all-layers": Rule(
        "mesh/placement/group_machine.py", "len(moe) < len(best.layers) == total and", "False and", "takes_all_layers"
    ),
    "regrouping-saves-margin": Rule(
        "mesh/placement/group_machine.py",
        "not SETTINGS.is_faster(total - best_saved, total - saved)",
        "best_saved <= saved",
        "rebuilt_only",
    ),
    "slow-group-ends": Rule(
        "mesh/placement/group_machine.py", "self._held_up_s < LASTING_S or", "True or", "stays_slow"
    ),
    "busy-group-stays": Rule("mesh/placement/group_machine.py", "0.0 if seen.is_busy else ", "", "a_busy_member"),
    "pauses-grow": Rule("mesh/placement/group_machine.py", "4 * last_wait_s", "0.0", "always_fails"),
    "weights-yield-to-decode": Rule(
        "mesh/pace.py", "if is_needed or not (decodes or source_readers):", "if True:", "its_source_decodes"
    ),
    "needed-weights-never-yield": Rule("mesh/pace.py", "if is_needed or not", "if not", "leaves_the_line"),
    "readers-share-a-source": Rule("mesh/pace.py", "SHARE / max(1, source_readers)", "SHARE", "at_either_end"),
    "pauses-end-before-timeout": Rule(
        "mesh/pace.py", "min(_PERIOD_S_MAX, self._cost_s / share)", "self._cost_s / share", "no_piece_times_out"
    ),
    "slowdown-must-last": Rule("mesh/speed_classes.py", "self._lasted_s < LASTING_S", "False", "spells_of_other_work"),
    "needed-experts-are-fetched": Rule(
        "mesh/custody/budget.py",
        "[Need(self.experts)] if self.experts != before else []",
        "[]",
        "crashed_machine_first",
    ),
    "silent-source-is-asked-last": Rule("mesh/custody/intake.py", "has_failed or (peer", "(peer", "does_not_answer"),
    "refused-weights-are-not-moving": Rule(
        "mesh/custody/intake.py", "bool(self.running) and not is_refused", "bool(self.running)", "full_disk"
    ),
    "newcomer-keeps-first-experts": Rule(
        "mesh/placement/search/plan.py", "_fetched_first(mesh, others)", "others", "join_a_pipeline"
    ),
}

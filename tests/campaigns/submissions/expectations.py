"""What each door keeps, derives again and refuses, stated without the engine's code.

| door | kept | derived again | refused |
| --- | --- | --- | --- |
| submit | nothing | everything | a key with other content |
| replay | id, key, tags, policy, places | lock, quota key, questions | a lock that the submitter computed |
| fork | tags, policy, places | id, lock, quota key, questions | the same |
| parent | the child's id, successful children | input and options; tags are added | |
| merge | the equal options, the earliest deadline | input, searchable tags | nothing |

A journal that depends on one lock's state continues under another lock only with ``trust_journal``.
"""

from tests.campaigns.submissions.cases import SEPARATING, WITH_HANDLER, Computed, Templated


def arguments_of(call):
    return {"account": call.account, "cents": call.cents, "dry_run": bool(call.dry_run)}


def after_submission(case, submission):
    """Return the facts of a run that a submission has created."""
    given, call = submission.options, submission.call
    options = case.declared | given
    quota_key = options.get("quota_key")
    if isinstance(quota_key, Computed):
        has_key = submission.interface in WITH_HANDLER or submission.interface.endswith("schedule")
        quota_key = quota_key.of(call) if has_key or isinstance(quota_key, Templated) else None
    facts = {
        "arguments": [arguments_of(call)],
        "lock": value_of(options["lock"], call),
        "places": options.get("places", 1),
        "quota_key": quota_key,
        "tenant": given.get("tenant"),
        "tags": given.get("tags", {}),
        "budgets": sorted(options.get("budgets", ())),
        "lane": options.get("lane", "default"),
        "priority": options.get("priority", 0),
        "retries": given["policy"].retry_policy.max_retries if "policy" in given else None,
        "has_deadline": "deadline" in given,
        "overlap": given.get("overlap", "queue"),
    }
    facts["limits"] = case.declared.get("limits", {}) | given.get("limits", {}) or None
    facts |= {name: options.get(name) for name in ("quota", "on_failure", "key_window")}
    return facts | {name: given[name] for name in ("idempotency_key", "creator") if name in given}


def is_lock_known_at_once(case, submission):
    """Return whether a submission gets its lock when it is accepted, and not from a worker."""
    lock = (case.declared | submission.options)["lock"]
    return type(lock) is not Computed or submission.interface in WITH_HANDLER


def claims_with_a_known_lock(case, submission):
    """Return the number of claims. A schedule by name needs one more to call a quota key function."""
    is_function = type((case.declared | submission.options).get("quota_key")) is Computed
    is_schedule_by_name = (
        submission.interface.endswith("schedule") and submission.interface not in WITH_HANDLER
    )
    return 2 if is_function and is_schedule_by_name else 1


def must_refuse_correction(case):
    """Return whether the submitter has computed the lock, and the correction does not name another."""
    given = case.submissions[0].options.get("lock")
    is_computed = isinstance(given, Computed) or (given and isinstance(case.declared["lock"], Computed))
    return bool(is_computed) and "lock" not in case.correction.options


def is_journal_outdated(case, old_lock, new_lock):
    """Return whether the correction keeps results that may contain the state of another lock."""
    given = case.correction.options
    is_dependent = case.reads_state and old_lock is not None and given.get("keep_journal", True)
    return is_dependent and new_lock != old_lock and "trust_journal" not in given


def after_correction(case):
    """Return the facts of a run that was replayed or forked with a new input."""
    [submission], call, given = case.submissions, case.correction.call, case.correction.options
    facts = after_submission(case, submission)
    facts["arguments"] = [arguments_of(call)]
    facts["lock"] = value_of((case.declared | submission.options | given)["lock"], call)
    facts["quota_key"] = value_of((submission.options | case.declared | given).get("quota_key"), call)
    unspecified = ("overlap", *(("idempotency_key", "creator") if case.door == "fork" else ()))
    return {name: fact for name, fact in facts.items() if name not in unspecified}


def is_merged(case, first, second):
    """Return whether the second submission joins the run of the first, or None if it may do either.

    The same options must merge. Options that only have the same effect, or other deadlines, need not.
    """
    delays = [one.options.get("delay", 0) for one in (first, second)]
    can_start = delays[0] == delays[1] if case.merging == "batch" else delays[0] >= delays[1]
    if not can_start or merged_facts(case, first) != merged_facts(case, second):
        return False
    return all(first.options.get(name) == second.options.get(name) for name in SEPARATING) or None


def merged_facts(case, submission):
    """Return the facts that a submission shares with the run into which it is merged."""
    facts = after_submission(case, submission)
    own = ("arguments", "tags", "idempotency_key", "overlap")
    return {name: fact for name, fact in facts.items() if name not in own}


def value_of(option, call):
    return option.of(call) if isinstance(option, Computed) else option

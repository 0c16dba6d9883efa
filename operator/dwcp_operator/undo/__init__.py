"""Puts old values back into a running cluster, as an ordinary client.

Writing old values back takes room, and the store may make that room by compacting the history from
which they come. So an undo first saves all of them, and only then writes:

1. sources.py saves the old values from the history or from a backup in a *plan*, a file on this
   machine (plan.py). A plan is complete or absent. If it exists, this step is skipped.
2. apply.py compares each key of the plan with the cluster. The user sees the result.
3. apply.py writes the keys, each on the condition that it has not changed since step 2.

After a crash, the same request finds its plan. Step 2 then sees which keys are back already, so it
does not matter whether the last writes were answered or recorded.
"""

"""Implements `dwcp undo`, which reverts mistaken writes in a running cluster.

An undo acts as an ordinary client, and writes the old values back. These writes need space. To free
space, the store may compact its history, which would destroy the old values that we still need. So
an undo saves all old values before it writes anything:

1. sources.py reads the old values from the history or from a backup. It saves them atomically in
   a local file, the *plan* (plan.py).
2. apply.py compares each key's old value with its current value. It also checks the client's
   rights, and room.py checks that the writes fit. The user sees the result.
3. apply.py writes the keys, each on the condition that it has not changed since step 2.

After a crash, the user runs the same command again. Step 2 then detects which keys already have
their old values. So the undo need not know whether its last writes before the crash succeeded.

Each run repeats step 1, so that an earlier run's plan cannot change its result. There are two
exceptions: the saved plan replaces a history that has been compacted, and an unfinished undo of an
open range keeps its last revision.

`dwcp load` also uses steps 2 and 3, with a temporary plan that it fills from the user's file.
"""

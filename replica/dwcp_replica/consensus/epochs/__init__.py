"""Ends an epoch and agrees on the next one (epochs.md, Switching; Changing members).

    serving in e --trigger--> sealed e --q SEALs, the slot--> record e+1 decided --> serving in e+1

1. A trigger ends the epoch: a committed SWITCH, d+1 PANICs, or a proof that a leader equivocated
   (`triggers`).
2. Each replica writes its SEAL to disk and sends it. The SEAL shows the replica's log, and the
   replica signs nothing more in this log (`seals`).
3. The start of the next epoch and its record are computed from a quorum of SEALs, with the same
   `recover` that starts a view (`records`).
4. Different quorums of SEALs can give different records. One instance of PBFT, the slot, decides
   which one counts (`slot`).

`epoch_switch` runs these steps for the epoch that ends, and `succession` starts the next one.
`manager` and `past_epochs` keep what outlives an epoch, and fetch what is missing. `mute` lets a
replica return that lost the end of its log.
"""

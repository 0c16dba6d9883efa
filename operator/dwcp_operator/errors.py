"""The errors of the operator's reconcile loop. The loop shows them to the user, and retries."""


class ActionError(Exception):
    """An action failed or cannot be done yet; the message says why."""


class StoreError(ActionError):
    """A signing key or the genesis is unusable, and the user must restore it.

    It may be missing or damaged, or belong to another cluster.
    """


class RefusedError(ActionError):
    """The operator or Kubernetes does not allow the spec. Users must change the resource."""


class UnreadableError(Exception):
    """The DWCPCluster resource contains something that this operator version cannot read."""


class UndecidedError(Exception):
    """It is not yet decided which cluster the resource stands for, so no member may start.

    Either a new resource has found an earlier cluster's volumes, or a recovery is being prepared.
    """

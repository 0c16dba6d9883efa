"""The errors that the reconcile loop reports to the user before it tries again."""


class ActionError(Exception):
    """An action failed or cannot be done yet; the message says why."""


class StoreError(ActionError):
    """Keys or the genesis are missing, damaged or from another cluster. Users must restore them."""


class RefusedError(ActionError):
    """The operator or Kubernetes does not allow the spec. Users must change the resource."""


class UnreadableError(Exception):
    """The resource contains something that this version cannot read."""


class UndecidedError(Exception):
    """The user must say how a new resource starts; the message says how."""

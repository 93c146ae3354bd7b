"""The type of ``store=`` for `ActorSystem`, which is in a layer below the stores."""


class StoreObject:
    """The base of `StateStore`. It has no methods, because a local system only passes its store on."""

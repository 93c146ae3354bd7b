"""The envelope of a message that was sent to the key of a service, and not to one of its instances (R3)."""

import msgspec


class ServiceMessage(msgspec.Struct, eq=False):
    """A message for any instance of the service ``service``, in the mailbox of one of them.

    The actor removes the envelope when it starts to handle the message. So a message that still has it has certainly not
    started, and may go to another instance.
    """

    service: str
    message: object

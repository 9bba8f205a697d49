"""The declaration of another service's saga, which `@sagas.remote` returns.

The services share no classes. The call is therefore written like a saga that is enqueued by name,
and each side validates the JSON that it receives against its own annotations.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.values import stored
from syncpoint.coordinator.values.errors import CodecError
from syncpoint.coordinator.values.portable import to_input

from ..core.model import SagaFinished, SagaState
from ..core.service import validate_name
from ..serialization.exceptions import DeclaredErrorCodec
from ..serialization.values import ArgumentsCodec, RecordedValueCodec, check_size
from .saga import SagaFunction
from .signature import InstanceRegistry

if TYPE_CHECKING:
    from ..worker.starter import SagaStarter


class RemoteSaga(SagaFunction[..., Any, Any]):
    """A saga that another service runs. Only the signature of its function is used.

    Attributes:
        service: The name of the service that runs it.
        substitute: A saga of this service that runs instead, in a test.
    """

    _KIND = "remote saga"

    def __init__(
        self,
        function: Any,
        instances: InstanceRegistry,
        sagas: SagaStarter,
        service: str,
        name: str | None,
        errors: tuple[type[Exception], ...],
    ) -> None:
        """Raise `ConfigurationError` if the function or an option is invalid."""
        super().__init__(function, instances, sagas, name, errors=errors)
        if name is None and "." in self.name:  # the call would wait for a saga that does not exist
            raise ConfigurationError(
                f"{self._display_name} is declared in a class, which the other service does not "
                f"share: give the saga's name there, as in name={self.function.__name__!r}"
            )
        # As for a step: a class such as `Exception` would turn an outage into a refusal.
        self._error_codec = DeclaredErrorCodec(errors, self._display_name)
        self.service = validate_name("service", service)
        self.substitute: SagaFunction[..., Any, Any] | None = None

    @property
    def full_name(self) -> str:
        """The name with the service, which distinguishes it from this service's own sagas."""
        return f"{self.service}/{self.name}"

    @property
    def optional_parameters(self) -> tuple[str, ...]:
        """The names of the parameters that have a default."""
        parameters = self._signature.parameters.values()
        return tuple(each.name for each in parameters if each.default is not each.empty)

    def export_arguments(self, arguments: bytes) -> bytes:
        """Convert recorded arguments to the input that the other service validates."""
        assert isinstance(self._arguments_codec, RemoteArgumentsCodec)
        return self._arguments_codec.export(arguments)

    def import_result(self, child: str, result: bytes) -> bytes:
        """Validate the result that the other service recorded, and return its stored form here.

        Raises:
            ConfigurationError: The result does not fit the annotation.
        """
        annotation = self._resolve_hints()["return"]
        if annotation is type(None):  # the other service may begin to return a value
            return self._result_codec.encode(None)
        try:
            return self._result_codec.encode_input(to_input(result, annotation))
        except Exception as error:  # the application's validators may raise anything
            raise ConfigurationError(
                f"{self._display_name} has completed in service {self.service}, as saga {child}, "
                f"but its result does not fit the annotation here: {error}. Correct the "
                "annotation, or give new fields a default"
            ) from error

    def find_refusal(self, done: SagaFinished) -> Exception | None:
        """Return the declared error that compensated the saga, as this service's class."""
        declared = done.cause.value if done.cause and done.state is SagaState.COMPENSATED else b""
        return self._error_codec.find_refusal(declared) if declared else None

    def _create_codecs(self, hints: Mapping[str, Any]) -> tuple[ArgumentsCodec, RecordedValueCodec]:
        return (
            RemoteArgumentsCodec(self._signature, self._display_name, hints),
            RecordedValueCodec(hints["return"], f"the result of {self._display_name}"),
        )

    if not TYPE_CHECKING:  # internal members that released programs may use
        KIND = _KIND


class RemoteArgumentsCodec(ArgumentsCodec):
    """Records only the arguments that a call passes, since the other service may lack the rest."""

    def encode(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[bytes, str]:
        """Return the encoded arguments and their digest; see `ArgumentsCodec.encode`."""
        data, digest = super().encode(args, kwargs)
        start = data.index(b"{")
        fields = msgspec.json.decode(data[start:], type=dict[str, msgspec.Raw])
        passed = self._signature.bind(*args, **kwargs).arguments
        data = data[:start] + msgspec.json.encode({k: v for k, v in fields.items() if k in passed})
        self.export(data)  # so that the caller gets the error, rather than the step that sends it
        return data, digest

    def export(self, data: bytes) -> bytes:
        """Convert the result of `encode` to `InputArguments`. Raises `TransactionError`."""
        if stored.to_plain(data) != stored.to_plain(data, reveal_secrets=True):
            # In plain JSON, the dashboard could not tell which values to mask.
            return stored.COMPATIBLE + data[data.index(b"{") :]
        try:
            return check_size(to_input(data, self._record), self._subject)
        except CodecError as error:
            raise TransactionError(f"{self._subject} cannot be sent: {error}") from error

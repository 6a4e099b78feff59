"""The exceptions, one for each exit code of the command line."""


class Error(Exception):
    """Base class of agon's exceptions. Their messages are those of the command line."""


class UsageError(Error, ValueError):
    """Raised for invalid arguments or settings (exit code 2)."""


class DataError(Error, ValueError):
    """Raised for invalid or missing data (exit code 3)."""


class RunError(Error, RuntimeError):
    """Raised if a run fails, for example because it diverges or the disk is full (exit code 4)."""


class AuditError(Error):
    """Raised if the verdict of an audit reaches `fail_on`, or forbids an export or a release (exit code 5)."""


BY_EXIT_CODE = {2: UsageError, 3: DataError, 4: RunError, 5: AuditError}

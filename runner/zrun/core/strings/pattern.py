"""Regular expressions that are safe to run on behalf of clients in a shared process."""


class Pattern:
    """A regular expression that matches in linear time, using RE2.

    With `re`, a pattern such as `(a+)+b` on one long line would block the interpreter, and with it every job.
    """

    def __init__(self, text: str) -> None:
        """Raises ValueError."""
        import re2  # imported lazily, so that other commands start faster

        options = re2.Options()
        options.log_errors = False
        try:
            self._regex = re2.compile(text, options=options)
        except re2.error as error:
            message = error.args[0] if error.args else ""
            raise ValueError(
                message.decode("utf-8", "replace") if isinstance(message, bytes) else str(message)
            ) from error
        self.pattern = text

    def search(self, text: str, /) -> object:
        return self._regex.search(text.encode("utf-8", "replace"))

"""These clients have moved. Import them from tests.support.clients instead."""

from tests.support.clients import *  # noqa: F403

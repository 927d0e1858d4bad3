"""The option --log-format of gale-lb and gale-node."""

import click

FORMS = ("text", "json")

log_format_option = click.option(
    "--log-format",
    type=click.Choice(FORMS),
    default=FORMS[0],
    show_default=True,
    envvar="GALE_LOG_FORMAT",
    show_envvar=True,
    help="Log format: key=value text, or one JSON object a line.",
)

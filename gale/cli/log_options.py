"""Defines the option --log-format, which the three daemons share."""

import click

FORMS = ("text", "json")

log_format_option = click.option(
    "--log-format",
    type=click.Choice(FORMS),
    default=FORMS[0],
    show_default=True,
    envvar="GALE_LOG_FORMAT",
    show_envvar=True,
    help="Write log lines as key=value text, or as one JSON object for each line.",
)

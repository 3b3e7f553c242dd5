"""The command `monitoring`, which prints the files of `deploy/` that the package contains."""

import re
from importlib.resources import files

import click

from shardkv.wire.util.address import split_address
from shardkv_ops.cli.shared.common import handle_errors, output_option_with
from shardkv_ops.cli.shared.options import CONTROLLERS_VARIABLE, find_controllers
from shardkv_ops.cli.shared.output import print_json

FILES = {"alerts": "alerts.yml", "prometheus": "prometheus-nodes.yml", "dashboard": "grafana.json"}


@click.command()
@click.argument("file", type=click.Choice(list(FILES)))
@click.option(
    "--controllers",
    envvar=CONTROLLERS_VARIABLE,
    metavar="HOST:PORT,…",
    help="Addresses of nodes, for the Prometheus configuration. By default it has examples.",
)
@output_option_with("ok, text")
@handle_errors
def monitoring(file: str, controllers: str | None, output: str) -> None:
    """Print the files for Prometheus and Grafana.

    These are the alert rules, the Prometheus configuration and the Grafana dashboard. The configuration is for
    a cluster of nodes, and expects alerts.yml beside it. Metrics need no login.

    \b
    Examples:
      shardkv monitoring alerts > alerts.yml
      shardkv monitoring prometheus > prometheus.yml
    """
    text = (files("shardkv") / "deploy" / FILES[file]).read_text(encoding="utf-8")
    if file == "prometheus" and controllers is not None:
        addresses = find_controllers(controllers)
        urls = "".join(_url_line(address, cluster=addresses[0]) for address in addresses)
        # Replace the block of example URLs. A function keeps `re` from interpreting backslashes in `urls`.
        text = re.sub(r"(?m)(^ +- url: .*\n)+", lambda _: urls, text)
    if output == "json":
        print_json({"ok": True, "text": text})
    else:
        click.echo(text, nl=False)


def _url_line(address: str, cluster: str) -> str:
    """The Prometheus configuration for a node, which lists its targets at the port after its own."""
    host, _, _ = address.rpartition(":")  # Unlike `split_address`, this keeps the brackets of an IPv6 address.
    _, port = split_address(address)
    return f"      - url: http://{host}:{port + 1}/targets#{cluster}\n"

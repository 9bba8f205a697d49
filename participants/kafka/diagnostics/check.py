"""`syncpoint check` for Kafka: compare brokers and topics with the requirements.

`cluster_info` reads the cluster, and `rules` evaluates it.

The check changes nothing, so it cannot tell whether the user may begin transactions. Opening the
participant tests that.
"""

from __future__ import annotations

import asyncio

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.errors import ConfigurationError, one_line
from syncpoint.coordinator.model import LogId
from syncpoint.coordinator.participant import Finding, Level

from ..client.pool import BrokerConnectionPool, KafkaUnavailable
from ..config import KafkaConnectionConfig, KafkaMode
from .blocked_consumers import OFFSETS_TOPIC
from .cluster_info import TRANSACTION_LOG, read_cluster
from .rules import KafkaCheckRules

CHECK_TIMEOUT = 20.0


async def check_cluster(
    name: str, config: KafkaConnectionConfig, mode: KafkaMode, log: LogId | None, settings: Settings
) -> list[Finding]:
    """Check everything that the participant's own principal can read.

    Read-only. Broker failures are returned as findings, not raised.
    """
    connections = BrokerConnectionPool(name, config)
    try:
        async with asyncio.timeout(CHECK_TIMEOUT):
            cluster_info = await read_cluster(connections, config, log)
    except KafkaUnavailable as error:
        fix = "start the brokers, or correct bootstrap_servers and security_protocol"
        return [Finding("connection", Level.MUST_CHANGE, one_line(error), fix)]
    except ConfigurationError as error:
        message, _, fix = one_line(error).partition(". Fix: ")
        return [Finding("connection", Level.MUST_CHANGE, message, fix or "see the brokers' log")]
    except TimeoutError:
        message = f"{config} does not answer within {CHECK_TIMEOUT:g} s"
        fix = "check the brokers and the network"
        return [Finding("connection", Level.MUST_CHANGE, message, fix)]
    finally:
        await connections.close()
    return list(KafkaCheckRules(cluster_info, str(config), mode, log, settings).findings())


def acl_commands(name: str, config: KafkaConnectionConfig) -> str:
    """Return the kafka-acls.sh commands that grant the minimum ACLs the participant needs.

    The principal is the configured SASL user.
    """
    user = str(config.security.get("sasl_plain_username") or "app")
    acls = f"kafka-acls.sh --bootstrap-server {config} --add --allow-principal User:{user}"
    ids = "--transactional-id sp: --resource-pattern-type prefixed"
    return f"""\
# Participant {name}, {config}: commands for a shell, as an administrator of Kafka. Add
# --command-config FILE where the brokers ask for one. All processes that share a decision log
# connect as this one user.
# Our transactions: to begin, end and recover them. sp:LOG: with the id of the log narrows it.
{acls} --operation Write --operation Describe {ids}
{acls} --operation Describe --topic {TRANSACTION_LOG}

# The service's own topics, a line for each.
{acls} --operation Write --operation Describe --topic TOPIC
# Where it uses send_offsets(): its consumer groups, and the topics that they read.
{acls} --operation Read --group GROUP
{acls} --operation Read --topic TOPIC
{acls} --operation Describe --topic {OFFSETS_TOPIC}

# For `syncpoint check` and `syncpoint show`. Recovery needs Read to find lost end markers.
{acls} --operation DescribeConfigs --cluster
{acls} --operation DescribeConfigs --topic {TRANSACTION_LOG}
{acls} --operation DescribeConfigs --operation Read --topic TOPIC
{acls} --operation Describe --group '*'
"""

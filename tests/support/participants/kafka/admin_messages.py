"""Schemas of Kafka admin requests that only tests send."""

from __future__ import annotations

import struct

from syncpoint.participants.kafka.client.schemas import (
    BOOLEAN,
    INT8,
    INT16,
    INT32,
    INT64,
    TEXT,
    define_message,
)

ALTER_CONFIGS = define_message(
    44,
    1,
    {
        "resources": [
            {
                "resource_type": INT8,
                "resource_name": TEXT,
                "configs": [{"name": TEXT, "operation": INT8, "value": TEXT}],
            }
        ],
        "validate_only": BOOLEAN,
    },
    {
        "throttle_time_ms": INT32,
        "responses": [
            {
                "error_code": INT16,
                "error_message": TEXT,
                "resource_type": INT8,
                "resource_name": TEXT,
            }
        ],
    },
)
ALTER_PARTITION_REASSIGNMENTS = define_message(
    45,
    0,
    {
        "timeout_ms": INT32,
        "topics": [{"name": TEXT, "partitions": [{"index": INT32, "replicas": [INT32]}]}],
    },
    {
        "throttle_time_ms": INT32,
        "error_code": INT16,
        "error_message": TEXT,
        "topics": [
            {
                "name": TEXT,
                "partitions": [{"index": INT32, "error_code": INT16, "error_message": TEXT}],
            }
        ],
    },
)
CREATE_ACLS = define_message(
    30,
    2,
    {
        "creations": [
            {
                "resource_type": INT8,
                "resource_name": TEXT,
                "resource_pattern_type": INT8,
                "principal": TEXT,
                "host": TEXT,
                "operation": INT8,
                "permission_type": INT8,
            }
        ]
    },
    {"throttle_time_ms": INT32, "results": [{"error_code": INT16, "error_message": TEXT}]},
)
DELETE_RECORDS = define_message(
    21,
    1,
    {
        "topics": [{"name": TEXT, "partitions": [{"partition_index": INT32, "offset": INT64}]}],
        "timeout_ms": INT32,
    },
    {
        "throttle_time_ms": INT32,
        "topics": [
            {
                "name": TEXT,
                "partitions": [
                    {"partition_index": INT32, "low_watermark": INT64, "error_code": INT16}
                ],
            }
        ],
    },
    is_flexible=False,
)
DELETE_TOPICS = define_message(
    20,
    1,
    {"topic_names": [TEXT], "timeout_ms": INT32},
    {"throttle_time_ms": INT32, "responses": [{"name": TEXT, "error_code": INT16}]},
    is_flexible=False,
)
_ENTITY = [{"entity_type": TEXT, "entity_name": TEXT}]
ALTER_CLIENT_QUOTAS = define_message(
    49,
    1,
    {
        "entries": [
            {
                "entity": _ENTITY,
                "ops": [{"key": TEXT, "value": struct.Struct(">d"), "remove": BOOLEAN}],
            }
        ],
        "validate_only": BOOLEAN,
    },
    {
        "throttle_time_ms": INT32,
        "entries": [{"error_code": INT16, "error_message": TEXT, "entity": _ENTITY}],
    },
)
UPDATE_FEATURES = define_message(
    57,
    1,
    {
        "timeout_ms": INT32,
        "feature_updates": [{"feature": TEXT, "max_version_level": INT16, "upgrade_type": INT8}],
        "validate_only": BOOLEAN,
    },
    {
        "throttle_time_ms": INT32,
        "error_code": INT16,
        "error_message": TEXT,
        "results": [{"feature": TEXT, "error_code": INT16, "error_message": TEXT}],
    },
)

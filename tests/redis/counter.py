"""Counts with valkey-glide, as counter.php does with its clients."""

import json
import sys
import time

import glide_sync as glide

# It would log to standard output.
glide.Logger.set_logger_config(glide.LogLevel.OFF)
settings = json.loads(sys.argv[1])
options = {"credentials": glide.ServerCredentials(settings["password"]), "request_timeout": 5_000}


def addresses(port: str) -> list[object]:
    return [glide.NodeAddress("127.0.0.1", number) for number in settings[port]]


cluster = glide.GlideClusterClient.create(glide.GlideClusterClientConfiguration(addresses("redis_cluster"), **options))
counts: dict[str, int] = {}
for line in sys.stdin:
    clients = {"cluster": cluster}
    for n in range(24):
        for name in ("cluster", "standalone"):
            key = f"glide-{name}:{n}"
            while True:
                try:
                    # Its standalone client keeps its primary, so a new one has to find the next.
                    if name not in clients:
                        configuration = glide.GlideClientConfiguration(addresses("redis"), database_id=1, **options)
                        clients[name] = glide.GlideClient.create(configuration)
                    count = clients[name].incr(key)
                    break
                except glide.GlideError as error:
                    print(name, error, file=sys.stderr)
                    clients.pop("standalone", None)
                    time.sleep(0.05)
            assert count > counts.get(key, 0), f"{key} fell to {count}"
            counts[key] = count
    print(line, end="", flush=True)

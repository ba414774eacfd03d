package libraries;

import io.lettuce.core.ReadFrom;
import io.lettuce.core.RedisClient;
import io.lettuce.core.RedisURI;
import io.lettuce.core.cluster.RedisClusterClient;
import io.lettuce.core.cluster.api.sync.RedisClusterCommands;
import io.lettuce.core.codec.StringCodec;
import io.lettuce.core.masterreplica.MasterReplica;
import io.lettuce.core.masterreplica.StatefulRedisMasterReplicaConnection;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;

/** Lettuce. A command waits for a minute by default, also for a node that is dead, so that time is shortened. */
final class LettuceModes {
    private static final Duration TIMEOUT = Duration.ofSeconds(10);

    private LettuceModes() {}

    static Map<String, Callable<Client>> all() {
        var client = RedisClient.create();
        var codec = StringCodec.UTF8;
        var single = uris(Nodes.REDIS, 1).get(0);
        var roles = uris(Nodes.ROLE, 1);
        return Map.of(
                "lettuce-single", () -> of(client.connect(single).sync()),
                "lettuce-sentinel", () -> of(client.connect(sentinel("db1", 1)).sync()),
                "lettuce-sentinel-replicas", () -> ofReplicas(MasterReplica.connect(client, codec, sentinel("db1", 1))),
                "lettuce-mymaster-replicas", () ->
                        ofReplicas(MasterReplica.connect(client, codec, sentinel("mymaster", 0))),
                "lettuce-discovered-replicas", () -> ofReplicas(MasterReplica.connect(client, codec, roles.get(1))),
                "lettuce-listed-replicas", () -> ofReplicas(MasterReplica.connect(client, codec, roles)),
                "lettuce-cluster", () -> cluster(ReadFrom.UPSTREAM),
                "lettuce-cluster-replicas", () -> cluster(ReadFrom.REPLICA_PREFERRED));
    }

    private static Client of(RedisClusterCommands<String, String> commands) {
        return new Client(commands::incr, commands::get);
    }

    /** Its reads fail unless it has found a replica. */
    private static Client ofReplicas(StatefulRedisMasterReplicaConnection<String, String> connection) {
        connection.setReadFrom(ReadFrom.REPLICA);
        return of(connection.sync());
    }

    private static Client cluster(ReadFrom from) {
        var client = RedisClusterClient.create(uris(Nodes.CLUSTER, 0));
        var connection = client.connect();
        connection.setReadFrom(from);
        var commands = connection.sync();
        return new Client(commands::incr, commands::get, key -> {
            // It learns of new masters by itself only when the slot of its counter moves.
            client.refreshPartitions();
            Client.require(commands.keys(key).equals(List.of(key)), "KEYS does not list the counter once");
        });
    }

    private static RedisURI sentinel(String name, int database) {
        var nodes = String.join(",", Nodes.SENTINEL);
        return uri("redis-sentinel://:" + Nodes.TOKEN + "@" + nodes + "/" + database + "#" + name);
    }

    private static List<RedisURI> uris(List<String> nodes, int database) {
        return nodes.stream().map(node -> uri("redis://:" + Nodes.TOKEN + "@" + node + "/" + database)).toList();
    }

    private static RedisURI uri(String text) {
        var uri = RedisURI.create(text);
        uri.setTimeout(TIMEOUT);
        uri.getSentinels().forEach(sentinel -> sentinel.setTimeout(TIMEOUT));
        return uri;
    }
}

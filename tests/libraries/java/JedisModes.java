package libraries;

import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.stream.Collectors;
import redis.clients.jedis.DefaultJedisClientConfig;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.JedisClientConfig;
import redis.clients.jedis.RedisClient;
import redis.clients.jedis.RedisClusterClient;
import redis.clients.jedis.RedisSentinelClient;
import redis.clients.jedis.UnifiedJedis;

/** Jedis. */
final class JedisModes {
    private JedisModes() {}

    static Map<String, Callable<Client>> all() {
        return Map.of(
                "jedis-single", () -> of(RedisClient.builder()
                        .hostAndPort(HostAndPort.from(Nodes.REDIS.get(0))).clientConfig(login(1)).build()),
                "jedis-sentinel", () -> sentinel("db1", 1),
                "jedis-mymaster", () -> sentinel("mymaster", 0),
                "jedis-cluster", () -> of(RedisClusterClient.builder()
                        .nodes(addresses(Nodes.CLUSTER)).clientConfig(login(0)).build()));
    }

    private static Client sentinel(String name, int database) {
        var builder = RedisSentinelClient.builder().masterName(name).sentinels(addresses(Nodes.SENTINEL));
        return of(builder.clientConfig(login(database)).build());
    }

    private static Client of(UnifiedJedis jedis) {
        return new Client(jedis::incr, jedis::get);
    }

    private static JedisClientConfig login(int database) {
        return DefaultJedisClientConfig.builder().password(Nodes.TOKEN).database(database).build();
    }

    private static Set<HostAndPort> addresses(List<String> nodes) {
        return nodes.stream().map(HostAndPort::from).collect(Collectors.toSet());
    }
}

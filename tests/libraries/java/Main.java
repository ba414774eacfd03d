package libraries;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.Callable;
import tools.jackson.databind.json.JsonMapper;

/** The Java program of test_libraries.py, which describes its input and output. */
final class Main {
    private static final long STEP_MS = 90_000;

    private Main() {}

    public static void main(String[] arguments) {
        try {
            serve();
        } catch (Exception error) {
            error.printStackTrace();
        }
        // The libraries' threads would keep it running.
        Runtime.getRuntime().halt(1);
    }

    private static void serve() throws Exception {
        // The libraries log to standard output.
        var output = System.out;
        System.setOut(System.err);
        var modes = new TreeMap<String, Callable<Client>>();
        List.of(JedisModes.all(), LettuceModes.all(), RedissonModes.all(), SpringModes.all()).forEach(modes::putAll);
        var counters = new TreeMap<String, Counter>();
        // Spring goes first, because it sets up the logging.
        for (var mode : modes.descendingMap().entrySet()) {
            counters.put(mode.getKey(), new Counter(mode.getKey(), mode.getValue()));
        }
        counters.values().forEach(Counter::start);
        output.println("ready");
        var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line; (line = input.readLine()) != null; ) {
            System.err.println("step: " + line);
            SpringModes.isMasterFrozen = !line.isEmpty();
            var awaited = new TreeMap<>(counters);
            if (!line.isEmpty()) {
                awaited.keySet().retainAll(List.of(line.split(" ")));
            }
            awaited.values().forEach(Counter::challenge);
            long deadline = System.currentTimeMillis() + STEP_MS;
            var reports = new TreeMap<String, Map<String, String>>();
            for (var counter : awaited.entrySet()) {
                reports.put(counter.getKey(), counter.getValue().await(deadline));
            }
            output.println(JsonMapper.shared().writeValueAsString(reports));
        }
    }
}

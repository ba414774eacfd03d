package libraries;

import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.Callable;

/** Counts with one client for as long as the program runs, and notes what goes wrong. */
final class Counter {
    private static final int PAUSE_MS = 300;

    /** Increments that show that a client works. */
    private static final int ROUNDS = 3;

    /** The shortest timeout of a client. After each, it may rightly send an increment again. */
    private static final long TIMEOUT_NS = 1_000_000_000;

    private final String name;
    private final Client client;
    private final Map<String, String> report = new TreeMap<>();

    /** The increments that are still to succeed before the client's check; below 0 once that has passed. */
    private int owed = -1;

    private long count;

    /** Increments that have failed or timed out, and that may still count. */
    private long doubts;

    private String lastError = "no reply";

    Counter(String name, Callable<Client> connect) throws Exception {
        this.name = name;
        this.client = connect.call();
    }

    void start() {
        new Thread(this::run, name).start();
    }

    /** Asks for proof that the client works. */
    synchronized void challenge() {
        owed = ROUNDS;
    }

    /** Waits for the proof until a time in Unix milliseconds. Returns what went wrong since the last call. */
    synchronized Map<String, String> await(long deadline) throws InterruptedException {
        while (owed >= 0 && System.currentTimeMillis() < deadline) {
            wait(PAUSE_MS);
        }
        if (owed >= 0) {
            note("stuck", lastError);
        }
        var taken = new TreeMap<>(report);
        report.clear();
        return taken;
    }

    private void run() {
        while (true) {
            try {
                Thread.sleep(PAUSE_MS);
                round();
            } catch (Exception error) {
                synchronized (this) {
                    lastError = error.toString();
                    note("error", lastError);
                }
            }
        }
    }

    private void round() throws Exception {
        doubts++;
        long start = System.nanoTime();
        long next;
        try {
            next = client.increment().applyAsLong(name);
        } finally {
            doubts += (System.nanoTime() - start) / TIMEOUT_NS;
        }
        if (next <= count || next > count + doubts) {
            note(next <= count ? "lost" : "doubled", "from " + count + " to " + next);
        }
        doubts = Math.max(0, doubts - (next - count));
        count = next;
        Object read = client.read().apply(name);
        if (read == null || Long.parseLong(read.toString()) < count) {
            note("stale", read + " after " + count);
        }
        if (settle(false)) {
            client.check().run(name);
            settle(true);
        }
    }

    /** Counts a success, and returns whether the check is due. */
    private synchronized boolean settle(boolean isCheck) {
        if (isCheck ? owed == 0 : owed > 0) {
            owed--;
        }
        return owed == 0;
    }

    private synchronized void note(String kind, String text) {
        System.err.println(name + ": " + kind + ": " + text);
        report.putIfAbsent(kind, text);
    }
}

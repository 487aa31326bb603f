import com.zaxxer.hikari.HikariDataSource;
import com.zaxxer.hikari.HikariPoolMXBean;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.lang.System.Logger.Level;
import java.net.Proxy;
import java.net.URI;
import java.net.URLConnection;
import java.nio.charset.StandardCharsets;
import java.util.Set;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Keeps a HikariCP pool in step with the router, so that a switchover causes no errors.
 *
 * <p>When a switchover is announced, the pool is suspended and its connections are evicted: open transactions finish,
 * and {@code getConnection} waits for the next primary. Nothing is retried. The pool is resumed if the event stream
 * breaks, and at the latest after its connectionTimeout.
 */
public final class RouterFollower implements AutoCloseable {
    private static final System.Logger LOG = System.getLogger(RouterFollower.class.getName());
    /** The router sends a keep-alive every second. */
    private static final int STREAM_TIMEOUT_MS = 3_000;
    private static final int RECONNECT_DELAY_MS = 1_000;

    private final HikariPoolMXBean pool;
    private final long maxSuspensionNanos;
    private final URI events;
    private final Pattern serverList;
    private final Thread thread = new Thread(this::run, "router-follower");
    private volatile boolean closed;

    /** Where the router sends new connections. Null without a stream. */
    private Set<String> servers;
    private boolean suspended;
    private long suspendedAt;

    /**
     * Starts following in a background thread.
     *
     * @param source a started pool with allowPoolSuspension=true that connects to the router
     * @param events the router's stream, such as http://127.0.0.1:8009/events
     * @param port the router port that the pool uses: "writes" or "reads"
     */
    public RouterFollower(HikariDataSource source, URI events, String port) {
        if (!source.isAllowPoolSuspension() || source.getHikariPoolMXBean() == null) {
            throw new IllegalArgumentException("create the pool from a HikariConfig with allowPoolSuspension=true");
        }
        this.pool = source.getHikariPoolMXBean();
        this.maxSuspensionNanos = source.getConnectionTimeout() * 1_000_000;
        this.events = events;
        this.serverList = Pattern.compile("^data:.*\"" + Pattern.quote(port) + "\":\\[([^\\]]*)\\]");
        thread.setDaemon(true);
        thread.start();
    }

    /** Stops following within a few seconds, and leaves the pool resumed. */
    @Override
    public void close() {
        closed = true;
        thread.interrupt();
    }

    private void run() {
        while (!closed) {
            try {
                follow();
            } catch (IOException | RuntimeException e) {
                LOG.log(Level.WARNING, "cannot follow {0}: {1}", events, e);
            } finally {
                resume();
            }
            // A router that stopped has closed all its connections.
            if (servers != null && !closed) {
                pool.softEvictConnections();
            }
            servers = null;
            try {
                Thread.sleep(RECONNECT_DELAY_MS);
            } catch (InterruptedException e) {
                return;
            }
        }
    }

    private void follow() throws IOException {
        URLConnection connection = events.toURL().openConnection(Proxy.NO_PROXY);
        connection.setConnectTimeout(STREAM_TIMEOUT_MS);
        connection.setReadTimeout(STREAM_TIMEOUT_MS);
        var stream = new InputStreamReader(connection.getInputStream(), StandardCharsets.UTF_8);
        try (var lines = new BufferedReader(stream)) {
            for (String line; (line = lines.readLine()) != null && !closed; ) {
                Matcher list = serverList.matcher(line);
                if (list.find()) {
                    Set<String> next = list.group(1).isEmpty() ? Set.of() : Set.of(list.group(1).split(","));
                    update(next, !line.contains("\"draining\":null"));
                } else if (line.startsWith("data:")) {
                    throw new IOException("the router does not have this port: " + line);
                }
                // HikariCP does not apply connectionTimeout to a suspended pool.
                if (System.nanoTime() - suspendedAt > maxSuspensionNanos) {
                    resume();
                }
            }
        }
    }

    private void update(Set<String> next, boolean draining) {
        Set<String> before = servers;
        servers = next;
        if (next.equals(before)) {
            return;
        }
        // suspendPool blocks until no thread is inside getConnection, which can take connectionTimeout. So it is called
        // only while the connections work and nobody waits for one. Otherwise eviction alone holds new work, because
        // the router holds new connections.
        if (next.isEmpty() && draining && pool.getThreadsAwaitingConnection() == 0) {
            suspended = true;
            suspendedAt = System.nanoTime();
            pool.suspendPool();
        }
        // Closes idle connections, and the others when they are returned. It is repeated when a server appears, for a
        // connection that was being opened the first time.
        if (before != null && (before.isEmpty() || !next.containsAll(before))) {
            pool.softEvictConnections();
        }
        if (!next.isEmpty()) {
            resume();
        }
    }

    private void resume() {
        if (suspended) {
            suspended = false;
            pool.resumePool();
        }
    }
}

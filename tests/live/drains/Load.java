import com.zaxxer.hikari.HikariConfig;
import com.zaxxer.hikari.HikariDataSource;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;

/**
 * Runs 50 ms transactions in 16 threads and reads in another, without retries, until a file exists.
 *
 * <p>Arguments: write port, read port, URL of the event stream or "none", pool size, first row id, the file.
 */
public final class Load {
    private static final AtomicLong COMMITTED = new AtomicLong();
    private static final AtomicLong ERRORS = new AtomicLong();

    public static void main(String[] args) throws Exception {
        HikariDataSource writes = pool(args[0], Integer.parseInt(args[3]));
        HikariDataSource reads = pool(args[1], 2);
        if (!args[2].equals("none")) {
            new RouterFollower(writes, URI.create(args[2]), "writes");
            new RouterFollower(reads, URI.create(args[2]), "reads");
        }
        var source = new ReadWriteDataSource(writes, reads);
        checkThatTheKeyIsCleared(source);
        var jdbc = new JdbcTemplate(source);
        var transactions = new TransactionTemplate(new DataSourceTransactionManager(source));
        var ids = new AtomicLong(Long.parseLong(args[4]));
        Path stop = Path.of(args[5]);
        List<Thread> threads = new ArrayList<>();
        for (int i = 0; i < 16; i++) {
            threads.add(repeat(stop, () -> {
                transactions.execute(status -> {
                    jdbc.update("INSERT INTO t (id) VALUES (?)", ids.getAndIncrement());
                    LockSupport.parkNanos(50_000_000);
                    return null;
                });
                COMMITTED.incrementAndGet();
            }));
        }
        threads.add(repeat(stop, () -> {
            LockSupport.parkNanos(10_000_000);
            source.read(() -> jdbc.queryForObject("SELECT MAX(id) FROM t", Long.class));
        }));
        for (Thread thread : threads) {
            thread.join();
        }
        System.out.println("result " + COMMITTED + " " + ERRORS);
    }

    private static void checkThatTheKeyIsCleared(ReadWriteDataSource source) {
        try {
            source.read(() -> {
                source.read(() -> null);
                if (source.determineCurrentLookupKey() == null) {
                    throw new AssertionError("a nested call cleared the read key");
                }
                throw new IllegalStateException();
            });
        } catch (IllegalStateException expected) {
            if (source.determineCurrentLookupKey() != null) {
                throw new AssertionError("an exception left the read key set");
            }
        }
    }

    private static Thread repeat(Path stop, Runnable work) {
        Thread thread = new Thread(() -> {
            while (!Files.exists(stop)) {
                try {
                    work.run();
                } catch (RuntimeException e) {
                    ERRORS.incrementAndGet();
                    System.out.println("error " + e);
                }
            }
        });
        thread.start();
        return thread;
    }

    private static HikariDataSource pool(String port, int size) {
        var config = new HikariConfig();
        config.setJdbcUrl("jdbc:mariadb://127.0.0.1:" + port + "/app?allowPublicKeyRetrieval=true");
        config.setUsername("app");
        config.setPassword("app-secret");
        config.setMaximumPoolSize(size);
        config.setAllowPoolSuspension(true);
        return new HikariDataSource(config);
    }
}

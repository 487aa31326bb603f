import com.zaxxer.hikari.HikariDataSource;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.concurrent.atomic.AtomicLong;

/** A plain HikariCP pool with MariaDB Connector/J and four threads. Logs in with the router's RSA key. */
public final class Hikari {
    private static final AtomicLong COUNTER = new AtomicLong();

    public static void main(String[] args) throws Exception {
        var pool = new HikariDataSource();
        pool.setJdbcUrl("jdbc:mariadb://127.0.0.1:" + args[0] + "/app?allowPublicKeyRetrieval=true");
        pool.setUsername("app");
        pool.setPassword("app-secret");
        var threads = new Thread[4];
        for (int i = 0; i < threads.length; i++) {
            boolean autocommit = i % 2 == 0;
            threads[i] = new Thread(() -> write(pool, autocommit));
            threads[i].start();
        }
        for (Thread thread : threads) {
            thread.join();
        }
        System.out.println("acknowledged " + COUNTER);
    }

    private static void write(HikariDataSource pool, boolean autocommit) {
        try {
            while (!Files.exists(Path.of("stop"))) {
                try (var connection = pool.getConnection();
                        var insert = connection.prepareStatement("INSERT INTO writes (client, n) VALUES (?, ?)")) {
                    connection.setAutoCommit(autocommit);
                    insert.setString(1, "hikari");
                    insert.setLong(2, COUNTER.incrementAndGet());
                    insert.executeUpdate();
                    if (!autocommit) {
                        Thread.sleep(10);
                        connection.commit();
                    }
                }
                Thread.sleep(50);
            }
        } catch (Exception e) {
            e.printStackTrace();
            System.exit(1);
        }
    }
}

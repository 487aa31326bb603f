import java.util.Map;
import java.util.function.Supplier;
import javax.sql.DataSource;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;

/** Sends work to the primary, except inside {@link #read}. */
public final class ReadWriteDataSource extends AbstractRoutingDataSource {
    private static final String READ = "read";

    private final ThreadLocal<String> key = new ThreadLocal<>();

    /** Takes one pool for each of the router's ports. */
    public ReadWriteDataSource(DataSource writes, DataSource reads) {
        setDefaultTargetDataSource(writes);
        setTargetDataSources(Map.of(READ, reads));
        afterPropertiesSet();
    }

    /**
     * Runs work on a replica. Calls may nest. A transaction keeps the connection on which it began, so start a
     * read-only transaction inside this call, not around it.
     */
    public <T> T read(Supplier<T> work) {
        boolean outermost = key.get() == null;
        key.set(READ);
        try {
            return work.get();
        } finally {
            // Threads are reused. A key left behind would send the next request's writes to a replica.
            if (outermost) {
                key.remove();
            }
        }
    }

    @Override
    protected Object determineCurrentLookupKey() {
        return key.get();
    }
}

import com.zaxxer.hikari.HikariDataSource;
import com.zaxxer.hikari.HikariPoolMXBean;
import java.lang.reflect.Proxy;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.URI;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

/** Checks that RouterFollower never leaves a pool suspended. The router and the pool are stubs. */
public final class Suspension {
    private static final BlockingQueue<String> CALLS = new LinkedBlockingQueue<>();

    public static void main(String[] args) throws Exception {
        try (var router = new ServerSocket(0, 1, InetAddress.getByName("127.0.0.1"))) {
            URI events = URI.create("http://127.0.0.1:" + router.getLocalPort() + "/events");
            var follower = new RouterFollower(pool(3_600_000), events, "writes");
            suspend(router).close();
            expect("resumePool", "softEvictConnections");
            try (Socket silent = suspend(router)) {
                expect("resumePool", "softEvictConnections");
            }
            try (Socket stream = suspend(router)) {
                follower.close();
                expect("resumePool");
            }
            new RouterFollower(pool(250), events, "writes");
            try (Socket stream = suspend(router)) {
                while (CALLS.isEmpty()) {
                    stream.getOutputStream().write(": keep-alive\n\n".getBytes());
                    Thread.sleep(50);
                }
                expect("resumePool");
            }
        }
    }

    /** Accepts the next stream, and announces a switchover. */
    private static Socket suspend(ServerSocket router) throws Exception {
        Socket stream = router.accept();
        String event = "data: {\"draining\":\"db1\",\"writes\":[]}\n\n";
        stream.getOutputStream().write(("HTTP/1.1 200 OK\r\n\r\n" + event).getBytes());
        expect("suspendPool");
        return stream;
    }

    private static void expect(String... calls) throws InterruptedException {
        for (String expected : calls) {
            String call = CALLS.poll(30, TimeUnit.SECONDS);
            if (!expected.equals(call)) {
                throw new AssertionError("expected " + expected + ", but got " + call);
            }
        }
    }

    private static HikariDataSource pool(long connectionTimeout) {
        Class<?>[] type = {HikariPoolMXBean.class};
        Object recorder = Proxy.newProxyInstance(type[0].getClassLoader(), type, (proxy, method, args) -> {
            if (method.getName().equals("getThreadsAwaitingConnection")) {
                return 0;
            }
            CALLS.add(method.getName());
            return null;
        });
        var source = new HikariDataSource() {
            @Override
            public HikariPoolMXBean getHikariPoolMXBean() {
                return (HikariPoolMXBean) recorder;
            }
        };
        source.setAllowPoolSuspension(true);
        source.setConnectionTimeout(connectionTimeout);
        return source;
    }
}

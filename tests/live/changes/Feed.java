import io.debezium.engine.DebeziumEngine;
import io.debezium.engine.format.Json;
import java.io.FileReader;
import java.util.Properties;
import java.util.regex.Pattern;

/** Runs Debezium with the properties in a file, and prints the id of each row of app.t that it delivers. */
public class Feed {
    public static void main(String[] arguments) throws Exception {
        Properties properties = new Properties();
        properties.load(new FileReader(arguments[0]));
        Pattern id = Pattern.compile("\"after\":\\{\"id\":(\\d+)");
        DebeziumEngine.create(Json.class).using(properties).notifying(event -> {
            id.matcher(String.valueOf(event.value())).results().forEach(it -> System.out.println("row " + it.group(1)));
        }).build().run();
    }
}

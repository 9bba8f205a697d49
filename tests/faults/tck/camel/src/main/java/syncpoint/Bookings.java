package syncpoint;

import java.time.Duration;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import org.apache.camel.Exchange;
import org.apache.camel.builder.RouteBuilder;
import org.apache.camel.main.Main;
import org.apache.camel.model.SagaDefinition;
import org.apache.camel.model.SagaPropagation;

/** Saga routes that record their callbacks, which GET /events returns one per line. */
public class Bookings extends RouteBuilder {
    private final List<String> events = new CopyOnWriteArrayList<>();

    public static void main(String[] arguments) throws Exception {
        String coordinator = System.getProperty("coordinator");
        Main main = new Main();
        main.addInitialProperty("camel.rest.component", "undertow");
        main.addInitialProperty("camel.rest.host", "127.0.0.1");
        main.addInitialProperty("camel.rest.port", System.getProperty("callbacks"));
        main.addInitialProperty("camel.lra.enabled", "true");
        main.addInitialProperty("camel.lra.coordinator-url", coordinator.replace("/lra-coordinator", ""));
        main.addInitialProperty("camel.lra.local-participant-url", "http://127.0.0.1:" + System.getProperty("callbacks"));
        main.configure().addRoutesBuilder(new Bookings());
        main.run();
    }

    @Override
    public void configure() {
        from("direct:compensate").process(exchange -> record("compensate", exchange));
        from("direct:complete").process(exchange -> record("complete", exchange));
        from(listener("events")).setBody(exchange -> String.join("\n", events));
        step("book", SagaPropagation.REQUIRED).process(this::book);
        step("abort", SagaPropagation.MANDATORY).process(this::book).to("saga:compensate");
        step("hold", SagaPropagation.MANDATORY).timeout(Duration.ofSeconds(2)).process(this::book);
    }

    private SagaDefinition step(String path, SagaPropagation propagation) {
        return from(listener(path)).saga().propagation(propagation)
            .option("seat", header("seat")).compensation("direct:compensate").completion("direct:complete");
    }

    private static String listener(String path) {
        return "undertow:http://127.0.0.1:" + System.getProperty("port") + "/" + path;
    }

    private void book(Exchange exchange) {
        record("work", exchange);
        if (exchange.getMessage().getHeader("reject") != null) {
            throw new IllegalStateException("the booking is rejected");
        }
        exchange.getMessage().setBody("booked");
    }

    private void record(String event, Exchange exchange) {
        Object action = exchange.getMessage().getHeader(Exchange.SAGA_LONG_RUNNING_ACTION);
        events.add(event + " " + action + " " + exchange.getMessage().getHeader("seat"));
    }
}

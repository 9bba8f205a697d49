package syncpoint;

import jakarta.ws.rs.client.Client;
import jakarta.ws.rs.client.ClientBuilder;
import java.net.URI;
import org.eclipse.microprofile.lra.tck.service.spi.LRARecoveryService;

/** Tells the suite when the coordinator has called the participants. */
public class Recovery implements LRARecoveryService {
    private static final long CALLED_AFTER_MS = 1000;

    @Override
    public void waitForCallbacks(URI action) {
        try {
            Thread.sleep(CALLED_AFTER_MS);
        } catch (InterruptedException interrupted) {
            Thread.currentThread().interrupt();
        }
    }

    /** Has them called once more, and tells whether nothing is left to do for the action. */
    @Override
    public boolean waitForEndPhaseReplay(URI action) {
        try (Client client = ClientBuilder.newClient()) {
            String left = client.target(System.getProperty("coordinator") + "/recovery").request().get(String.class);
            return !left.contains(action.toASCIIString());
        }
    }
}

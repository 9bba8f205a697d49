package syncpoint;

import static org.junit.Assert.assertEquals;

import jakarta.ws.rs.client.Client;
import jakarta.ws.rs.client.ClientBuilder;
import jakarta.ws.rs.client.Entity;
import jakarta.ws.rs.core.Response;
import java.net.URL;
import org.jboss.arquillian.container.test.api.Deployment;
import org.jboss.arquillian.container.test.api.RunAsClient;
import org.jboss.arquillian.junit.Arquillian;
import org.jboss.arquillian.test.api.ArquillianResource;
import org.jboss.shrinkwrap.api.ShrinkWrap;
import org.jboss.shrinkwrap.api.asset.StringAsset;
import org.jboss.shrinkwrap.api.spec.WebArchive;
import org.junit.Test;
import org.junit.runner.RunWith;

/** `orders`, in Python, calls {@link Stock}: both complete their work, or both undo it. */
@RunWith(Arquillian.class)
@RunAsClient
public class TogetherTests {
    private static final String BEANS = "<beans version=\"1.1\" bean-discovery-mode=\"annotated\"></beans>";

    @ArquillianResource
    private URL stock;

    @Deployment
    public static WebArchive stock() {
        return ShrinkWrap.create(WebArchive.class, "stock.war")
            .addClasses(Stock.class, Stock.Shop.class)
            .addAsWebInfResource(new StringAsset(BEANS), "beans.xml");
    }

    @Test
    public void bothCompleteOrBothCompensate() {
        assertEquals("sold, complete", order("sold", 200));
        assertEquals("returned, compensate", order("returned", 409));
    }

    /** The states of both services after an order. */
    private String order(String wanted, int status) {
        try (Client client = ClientBuilder.newClient()) {
            Response answer = client.target(System.getProperty("orders") + "/orders")
                .queryParam("stock", stock + "stock/take").queryParam("status", status)
                .request().post(Entity.text(""));
            assertEquals(status, answer.getStatus());
            String states = client.target(stock + "stock/states").request().get(String.class);
            String told = client.target(System.getProperty("orders") + "/told").request().get(String.class);
            return (states.contains(wanted) ? wanted : states) + ", " + told;
        }
    }
}

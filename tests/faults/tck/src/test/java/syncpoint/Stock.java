package syncpoint;

import static org.eclipse.microprofile.lra.annotation.ws.rs.LRA.LRA_HTTP_CONTEXT_HEADER;

import jakarta.enterprise.context.ApplicationScoped;
import jakarta.ws.rs.ApplicationPath;
import jakarta.ws.rs.GET;
import jakarta.ws.rs.HeaderParam;
import jakarta.ws.rs.PUT;
import jakarta.ws.rs.Path;
import jakarta.ws.rs.core.Application;
import jakarta.ws.rs.core.Response;
import java.net.URI;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.eclipse.microprofile.lra.annotation.Compensate;
import org.eclipse.microprofile.lra.annotation.Complete;
import org.eclipse.microprofile.lra.annotation.ws.rs.LRA;

/** A service in Java that takes part in the actions of a service in Python. */
@Path("stock")
@ApplicationScoped
public class Stock {
    private final Map<URI, String> states = new ConcurrentHashMap<>();

    @PUT
    @Path("take")
    @LRA(value = LRA.Type.MANDATORY, end = false)
    public Response take(@HeaderParam(LRA_HTTP_CONTEXT_HEADER) URI action) {
        states.put(action, "taken");
        return Response.ok("taken").build();
    }

    @PUT
    @Path("sell")
    @Complete
    public Response sell(@HeaderParam(LRA_HTTP_CONTEXT_HEADER) URI action) {
        states.put(action, "sold");
        return Response.ok().build();
    }

    @PUT
    @Path("return")
    @Compensate
    public Response giveBack(@HeaderParam(LRA_HTTP_CONTEXT_HEADER) URI action) {
        states.put(action, "returned");
        return Response.ok().build();
    }

    @GET
    @Path("states")
    public Response states() {
        return Response.ok(String.join(",", states.values())).build();
    }

    /** Makes the resource part of the application. */
    @ApplicationPath("/")
    public static class Shop extends Application {}
}

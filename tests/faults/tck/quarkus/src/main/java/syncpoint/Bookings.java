package syncpoint;

import static org.eclipse.microprofile.lra.annotation.ws.rs.LRA.LRA_HTTP_CONTEXT_HEADER;

import jakarta.enterprise.context.ApplicationScoped;
import jakarta.ws.rs.GET;
import jakarta.ws.rs.HeaderParam;
import jakarta.ws.rs.POST;
import jakarta.ws.rs.PUT;
import jakarta.ws.rs.Path;
import jakarta.ws.rs.core.Response;
import java.net.URI;
import java.time.temporal.ChronoUnit;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import org.eclipse.microprofile.lra.annotation.Compensate;
import org.eclipse.microprofile.lra.annotation.Complete;
import org.eclipse.microprofile.lra.annotation.ws.rs.LRA;

/** A participant that records its callbacks, which GET /bookings/events returns one per line. */
@ApplicationScoped
@Path("/bookings")
public class Bookings {
    static final List<String> EVENTS = new CopyOnWriteArrayList<>();

    static Response record(String event, URI action, int status) {
        EVENTS.add(event + " " + action + " -");
        return Response.status(status).build();
    }

    @GET
    @Path("events")
    public String events() {
        return String.join("\n", EVENTS);
    }

    @POST
    @Path("book")
    @LRA(LRA.Type.REQUIRED)
    public Response book(@HeaderParam(LRA_HTTP_CONTEXT_HEADER) URI action, @HeaderParam("reject") String reject) {
        return record("work", action, reject == null ? 200 : 500);
    }

    @POST
    @Path("hold")
    @LRA(value = LRA.Type.MANDATORY, end = false, timeLimit = 2, timeUnit = ChronoUnit.SECONDS)
    public Response hold(@HeaderParam(LRA_HTTP_CONTEXT_HEADER) URI action) {
        return record("work", action, 200);
    }

    @POST
    @Path("abort")
    @LRA(LRA.Type.MANDATORY)
    public Response abort(@HeaderParam(LRA_HTTP_CONTEXT_HEADER) URI action) {
        return record("work", action, 500);
    }

    @POST
    @Path("nest")
    @LRA(LRA.Type.NESTED)
    public Response nest(@HeaderParam(LRA_HTTP_CONTEXT_HEADER) URI action) {
        return record("work", action, 200);
    }

    @PUT
    @Path("complete")
    @Complete
    public Response complete(@HeaderParam(LRA_HTTP_CONTEXT_HEADER) URI action) {
        return record("complete", action, 200);
    }

    @PUT
    @Path("compensate")
    @Compensate
    public Response compensate(@HeaderParam(LRA_HTTP_CONTEXT_HEADER) URI action) {
        return record("compensate", action, 200);
    }
}

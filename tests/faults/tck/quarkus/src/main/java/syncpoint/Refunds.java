package syncpoint;

import jakarta.enterprise.context.ApplicationScoped;
import jakarta.ws.rs.HeaderParam;
import jakarta.ws.rs.POST;
import jakarta.ws.rs.Path;
import jakarta.ws.rs.core.Response;
import java.net.URI;
import org.eclipse.microprofile.lra.annotation.Compensate;
import org.eclipse.microprofile.lra.annotation.ParticipantStatus;
import org.eclipse.microprofile.lra.annotation.ws.rs.LRA;

/** A participant whose compensation fails, which Narayana's library reports with status 200. */
@ApplicationScoped
@Path("/bookings/charge")
public class Refunds {
    @POST
    @LRA(LRA.Type.REQUIRED)
    public Response charge(@HeaderParam(LRA.LRA_HTTP_CONTEXT_HEADER) URI action) {
        return Bookings.record("work", action, 500);
    }

    @Compensate
    public ParticipantStatus refund(URI action) {
        Bookings.record("compensate", action, 200);
        return ParticipantStatus.FailedToCompensate;
    }
}

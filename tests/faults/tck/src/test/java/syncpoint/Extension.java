package syncpoint;

import org.eclipse.microprofile.lra.tck.service.spi.LRARecoveryService;
import org.jboss.arquillian.container.test.spi.client.deployment.AuxiliaryArchiveAppender;
import org.jboss.arquillian.core.spi.LoadableExtension;
import org.jboss.shrinkwrap.api.Archive;
import org.jboss.shrinkwrap.api.ShrinkWrap;
import org.jboss.shrinkwrap.api.asset.StringAsset;
import org.jboss.shrinkwrap.api.spec.JavaArchive;

/** Adds {@link Recovery} to each archive of the suite, whose tests run inside WildFly. */
public class Extension implements LoadableExtension {
    @Override
    public void register(ExtensionBuilder builder) {
        builder.service(AuxiliaryArchiveAppender.class, Appender.class);
    }

    /** Makes the archive. Its beans.xml is what makes WildFly look for participants. */
    public static class Appender implements AuxiliaryArchiveAppender {
        private static final String BEANS = "<beans version=\"1.1\" bean-discovery-mode=\"annotated\"></beans>";

        @Override
        public Archive<?> createAuxiliaryArchive() {
            return ShrinkWrap.create(JavaArchive.class, "recovery.jar")
                .addClass(Recovery.class)
                .addAsManifestResource(new StringAsset(BEANS), "beans.xml")
                .addAsServiceProvider(LRARecoveryService.class, Recovery.class);
        }
    }
}

<?xml version="1.0" encoding="UTF-8"?>
<arquillian xmlns="http://jboss.org/schema/arquillian">
  <container qualifier="wildfly" default="true" mode="suite">
    <configuration>
      <property name="jbossHome">${wildfly}</property>
      <property name="serverConfig">standalone-microprofile.xml</property>
      <property name="managementAddress">127.0.0.1</property>
      <property name="managementPort">10290</property>
      <property name="startupTimeoutInSeconds">240</property>
      <property name="javaVmArguments">-Xmx768m -Djboss.server.base.dir=${wildfly}/participants -Djboss.socket.binding.port-offset=300 -Dcoordinator=${coordinator}</property>
    </configuration>
  </container>
</arquillian>

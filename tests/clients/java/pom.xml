<?xml version="1.0" encoding="UTF-8"?>
<!--
  Programs that a Java developer would write, and with the profile `tools` Kafka's own tools, judging
  a broker. scripts/setup says which versions of Kafka they are built with.
-->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>dev.tidelog</groupId>
  <artifactId>stock-clients</artifactId>
  <version>1</version>

  <properties>
    <!-- kafka.version and tidelog.build, the folder that is built into, come from outside. -->
    <tidelog.excludes>clients/Tools.java</tidelog.excludes>
    <tidelog.oracle>clients/AclOracle.java</tidelog.oracle>
    <maven.compiler.release>17</maven.compiler.release>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
  </properties>

  <dependencies>
    <dependency>
      <groupId>org.apache.kafka</groupId>
      <artifactId>kafka-clients</artifactId>
      <version>${kafka.version}</version>
    </dependency>
  </dependencies>

  <profiles>
    <profile>
      <id>tools</id>
      <properties>
        <tidelog.excludes>none</tidelog.excludes>
        <tidelog.oracle>none</tidelog.oracle>
      </properties>
      <dependencies>
        <dependency>
          <groupId>org.apache.kafka</groupId>
          <artifactId>kafka_2.13</artifactId>
          <version>${kafka.version}</version>
        </dependency>
        <dependency>
          <groupId>org.apache.kafka</groupId>
          <artifactId>kafka-metadata</artifactId>
          <version>${kafka.version}</version>
        </dependency>
        <dependency>
          <groupId>org.apache.kafka</groupId>
          <artifactId>kafka-tools</artifactId>
          <version>${kafka.version}</version>
        </dependency>
        <!-- Runs the example of docs/application-tests.md. -->
        <dependency>
          <groupId>org.junit.platform</groupId>
          <artifactId>junit-platform-console-standalone</artifactId>
          <version>6.0.1</version>
        </dependency>
      </dependencies>
    </profile>
  </profiles>

  <build>
    <directory>${tidelog.build}</directory>
    <plugins>
      <plugin>
        <groupId>org.apache.maven.plugins</groupId>
        <artifactId>maven-compiler-plugin</artifactId>
        <version>3.13.0</version>
        <configuration>
          <excludes>
            <exclude>${tidelog.excludes}</exclude>
            <exclude>${tidelog.oracle}</exclude>
          </excludes>
        </configuration>
      </plugin>
      <plugin>
        <groupId>org.apache.maven.plugins</groupId>
        <artifactId>maven-dependency-plugin</artifactId>
        <version>3.8.1</version>
      </plugin>
    </plugins>
  </build>
</project>

<?xml version="1.0" encoding="UTF-8"?>
<!-- Only names the SDK: Maven fetches it, javac builds the session. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>hayloft</groupId>
  <artifactId>session</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>software.amazon.awssdk</groupId>
      <artifactId>s3</artifactId>
      <version>2.61.10</version>
    </dependency>
  </dependencies>
</project>

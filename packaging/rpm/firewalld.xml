<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>homing</short>
  <description>Process migration and job queue. The agent uses the first UDP port, and wardens and the relay use the range.</description>
  <port protocol="udp" port="7749"/>
  <port protocol="udp" port="7750-8749"/>
</service>

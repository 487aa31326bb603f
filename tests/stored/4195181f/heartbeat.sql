/*!40101 SET @saved_cs_client     = @@character_set_client */;
/*!50503 SET character_set_client = utf8mb4 */;
CREATE TABLE `heartbeat` (
  `server_uuid` char(36) CHARACTER SET ascii COLLATE ascii_general_ci NOT NULL,
  `name` varchar(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_0900_ai_ci NOT NULL,
  `epoch` bigint unsigned NOT NULL,
  `sequence` bigint unsigned NOT NULL,
  `written_at` timestamp(6) NOT NULL COMMENT 'UTC clock of the server',
  PRIMARY KEY (`server_uuid`)
) ENGINE=InnoDB DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_0900_ai_ci;
/*!40101 SET character_set_client = @saved_cs_client */;
INSERT INTO `heartbeat` VALUES ('event-1','`app`.`retired`',1,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-10','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-11','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-12','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-13','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-14','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-15','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-16','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-17','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-18','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-19','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-2','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-20','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-21','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-22','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-23','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-24','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-25','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-26','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-27','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-28','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-29','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-3','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-30','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-31','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-32','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-4','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-5','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-6','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-7','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-8','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('event-9','',0,0,'2027-01-09 18:18:31.363123');
INSERT INTO `heartbeat` VALUES ('primary','db2 25a42dd1-ac59-46bd-8063-953d62991ac0',4,35,'2027-01-09 18:19:41.196172');
/*!40101 SET @saved_cs_client     = @@character_set_client */;
/*!50503 SET character_set_client = utf8mb4 */;
CREATE TABLE `local` (
  `id` tinyint NOT NULL,
  `written_at` timestamp(6) NOT NULL,
  PRIMARY KEY (`id`)
) ENGINE=InnoDB DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_0900_ai_ci COMMENT='written unlogged by every server for itself';
/*!40101 SET character_set_client = @saved_cs_client */;

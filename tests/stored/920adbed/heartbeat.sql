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
INSERT INTO `heartbeat` VALUES ('cc05071b-15d1-48c1-9cc6-e971da2663d3','db1',3,26,'2027-01-09 17:43:51.427086');
INSERT INTO `heartbeat` VALUES ('event-1','`app`.`retired`',1,0,'2027-01-09 17:43:24.004477');
INSERT INTO `heartbeat` VALUES ('fa6a8acf-6ba7-4bf3-a8ba-14d7dde74225','db2',4,61,'2027-01-09 17:45:03.898556');
INSERT INTO `heartbeat` VALUES ('marker-events','marker',0,0,'2027-01-09 17:44:09.596965');
/*!40101 SET @saved_cs_client     = @@character_set_client */;
/*!50503 SET character_set_client = utf8mb4 */;
CREATE TABLE `local` (
  `id` tinyint NOT NULL,
  `written_at` timestamp(6) NOT NULL,
  PRIMARY KEY (`id`)
) ENGINE=InnoDB DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_0900_ai_ci COMMENT='written unlogged by every server for itself';
/*!40101 SET character_set_client = @saved_cs_client */;

-- MariaDB syntax. This table is created on each of the four servers before Atoll starts.
CREATE TABLE users (
    id int AUTO_INCREMENT PRIMARY KEY,
    name varchar(100) NOT NULL,
    email varchar(255) NOT NULL,
    created_at datetime NOT NULL DEFAULT CURRENT_TIMESTAMP
) CHARACTER SET utf8mb4;

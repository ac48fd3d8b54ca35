-- The MariaDB servers of compose.yaml. `run` substitutes its own addresses and password.
-- Names such as node2 are taken: each node that joins a cluster gets an embedded site named after it.
CREATE SITE db1 ENGINE mysql OPTIONS (url 'mysql://ddb_user:ddb_password@db1:3306/ddb_node1');
CREATE SITE db2 ENGINE mysql OPTIONS (url 'mysql://ddb_user:ddb_password@db2:3306/ddb_node2');
CREATE SITE db3 ENGINE mysql OPTIONS (url 'mysql://ddb_user:ddb_password@db3:3306/ddb_node3');

"""Creates the schemas for the tables of this library in PostgreSQL.

Managed databases often grant each table in ``public`` to the roles of a web API, and Alembic proposes to drop each table
there that has no model. A separate schema avoids both.
"""

from typing import Final

# Not "casty": a schema with the name of a role is first on the search path of that role, and would get the user's tables.
DEFAULT_SCHEMA: Final = "casty_trio"

# CREATE SCHEMA needs a right even if the schema exists. Its IF NOT EXISTS is for a snapshot that is older than the lock.
CREATE_SCHEMA: Final = """\
DO $schema$ DECLARE other text; BEGIN
PERFORM pg_advisory_xact_lock(72151104, hashtext('"{schema}"'));
IF NOT EXISTS (SELECT FROM pg_namespace WHERE oid = to_regnamespace('"{schema}"')) THEN
    CREATE SCHEMA IF NOT EXISTS "{schema}";
    FOR other IN
        SELECT DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
        FROM pg_namespace, aclexplode(nspacl) WHERE oid = to_regnamespace('"{schema}"') AND grantee <> nspowner
    LOOP
        EXECUTE 'REVOKE ALL ON SCHEMA "{schema}" FROM ' || other;
    END LOOP;
END IF; END $schema$;
"""
"""Creates a missing schema, and revokes the rights that default grants give to other roles. An existing one is not changed.

It waits for other transactions that have run it for this schema. The name must not contain quotes.
"""

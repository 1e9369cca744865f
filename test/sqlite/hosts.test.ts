import * as path from "node:path"
import { processesSuite } from "../suites/hosting/processes.ts"
import { temporaryFolder } from "../support/temporary.ts"

processesSuite("SqliteBackend", path.join(temporaryFolder(), "hosts.db"))

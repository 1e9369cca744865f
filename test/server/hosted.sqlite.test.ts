import { SqliteBackend } from "effect-dgen"
import * as path from "node:path"
import { allServerHosted } from "../suites/hosting/servers.ts"
import { temporaryFolder } from "../support/temporary.ts"

allServerHosted("SqliteBackend", SqliteBackend.layer({ filename: path.join(temporaryFolder(), "hosted.db") }))

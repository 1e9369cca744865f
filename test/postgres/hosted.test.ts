import { allServerHosted } from "../suites/hosting/servers.ts"
import { layer } from "./support.ts"

allServerHosted("PostgresBackend", layer)

import { allServerHosted } from "../suites/hosting/servers.ts"
import { onFoundationDb } from "./support.ts"

onFoundationDb("hosted on FoundationDbBackend", (layer) => allServerHosted("FoundationDbBackend", layer))

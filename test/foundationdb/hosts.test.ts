import { processesSuite } from "../suites/hosting/processes.ts"
import { onFoundationDb, root } from "./support.ts"

onFoundationDb(
  "hosts in several processes on FoundationDbBackend",
  (_, clusterFile) => processesSuite("FoundationDbBackend", `foundationdb:${clusterFile}`, root)
)

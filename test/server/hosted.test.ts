import { MemoryBackend } from "effect-dgen"
import { allServerHosted } from "../suites/hosting/servers.ts"

allServerHosted("MemoryBackend", MemoryBackend.layer)

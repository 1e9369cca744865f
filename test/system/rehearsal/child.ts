/** A process of the rehearsal. Usage: `node child.ts NAME STORE`. The process named "next" runs the next release. */
import { applyPatches } from "../../support/patches.ts"
import { NEXT_RELEASE } from "./nextRelease.ts"

const [name, store] = process.argv.slice(2) as [string, string]

if (name === "next") applyPatches(NEXT_RELEASE)

// A static import would load the library before the patches apply.
const { serve } = await import("./traffic.ts")

await serve(name, store)

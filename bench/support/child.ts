/** A measured process: `node child.ts <role as JSON>`. It executes the main process's requests until that disconnects. */
import { registerHooks } from "node:module"
import * as path from "node:path"
import { pathToFileURL } from "node:url"
import type { Participant, Role } from "./load.ts"

/** The module that runs each system. A process loads only its own, because some need competing libraries. */
const MODULES: Record<Role["system"], string> = {
  library: "./library.ts",
  sql: "../fleet/sql.ts",
  restate: "../fleet/restate.ts",
  handlers: "../realistic/handlers.ts",
  overload: "../overload/carts.ts",
  workflows: "../workflows/workflows.ts",
  clusterWorkflows: "../workflows/clusterWorkflows.ts",
  dbos: "../workflows/dbos.ts",
  bank: "../unpublished/transfers/bank.ts"
}

/** Resolves this library to the sources of another checkout, which then use the dependencies of this one. */
const useCheckout = (checkout: string) => {
  const sources = pathToFileURL(path.resolve(checkout, "src")).href
  registerHooks({
    resolve: (specifier, context, next) => {
      if (specifier === "effect-dgen") return next(`${sources}/index.ts`, context)
      const isDependency = context.parentURL?.startsWith(sources) === true && !specifier.startsWith(".")
      return next(specifier, isDependency ? { ...context, parentURL: import.meta.url } : context)
    }
  })
}

const role: Role = JSON.parse(process.argv[2]!)
if (role.checkout !== undefined) useCheckout(role.checkout)
const participant: Participant = await (await import(MODULES[role.system])).start(role)

const cpuMillis = () => (process.cpuUsage().user + process.cpuUsage().system) / 1_000
const methods: Record<string, ((...args: Array<any>) => unknown) | undefined> = { ...participant, cpuMillis }

process.on("message", async ([method, ...args]: [string, ...Array<unknown>]) => {
  process.send!([await methods[method]?.(...args)])
})
process.once("disconnect", async () => {
  await participant.stop?.()
  process.exit()
})
process.send!([])

/**
 * With `declaration: true`, the compiler writes out each inferred type that an application exports. It fails if such a type
 * has a name that the `exports` of the package do not reach. The remedy is to export that type from a public module,
 * or to wrap it in `UnstableShape`.
 */
import { spawnSync } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { assert, beforeAll, describe, it } from "vitest"
import { temporaryFolder } from "../../support/temporary.ts"

const root = path.join(import.meta.dirname, "../../..")
const project = temporaryFolder()

const compile = (...args: ReadonlyArray<string>) => {
  const tsc = path.join(root, "node_modules/typescript/bin/tsc")
  const { status, stderr, stdout } = spawnSync(process.execPath, [tsc, ...args], { cwd: project, encoding: "utf8" })
  assert.strictEqual(status, 0, stdout + stderr)
}

/** Installs the manifest and the declarations. A link would let the compiler reach internal files by a relative path. */
const installPackage = () => {
  const installed = path.join(project, "node_modules/effect-dgen")
  const output = ["--outDir", path.join(installed, "dist"), "--tsBuildInfoFile", "build.tsbuildinfo"]
  compile("--project", path.join(root, "tsconfig.build.json"), "--noCheck", ...output)
  fs.copyFileSync(path.join(root, "package.json"), path.join(installed, "package.json"))
  fs.writeFileSync(path.join(project, "package.json"), JSON.stringify({ type: "module" }))
  for (const name of ["effect", "@types"]) {
    fs.symlinkSync(path.join(root, "node_modules", name), path.join(project, "node_modules", name), "junction")
  }
}

const assertDeclares = (source: string) => {
  fs.writeFileSync(path.join(project, "main.ts"), source)
  compile("main.ts", "--declaration", "--strict", "--skipLibCheck", "--module", "nodenext", "--types", "node")
  assert.notInclude(fs.readFileSync(path.join(project, "main.d.ts"), "utf8"), "/internal/")
}

/** With one subpath, the compiler finds names only in the public modules that the declarations of that subpath import. */
const SUBPATHS = {
  DgenServer: `
    const messages = { Put: DgenServer.cast({ payload: Schema.Unknown }) }
    export class Inbox extends DgenServer.Service<Inbox>()("Inbox", { state: Schema.Int, messages }) {}
    export const results = resultsOf(Inbox)`,
  DgenClient: `
    import * as Protocol from "effect-dgen/Protocol"
    export const Inbox = DgenClient.make("Inbox", { state: Schema.Int, messages: { Get: Protocol.call() } })
    export const get = Effect.flatMap(Inbox.client(), (client) => client.call("Get"))`,
  Jobs: `export const results = resultsOf(Jobs.make("job", { data: Schema.Int }))`,
  DgenWorkflow: `export const results = resultsOf(DgenWorkflow)`,
  Admin: `export const results = [resultsOf(Admin.servers), resultsOf(Admin.jobs), resultsOf(Admin.messages)] as const`
}

describe("declaration: true", () => {
  beforeAll(installPackage)

  it("an application can export the library's values with inferred types", () =>
    assertDeclares(fs.readFileSync(path.join(import.meta.dirname, "application.ts"), "utf8")))

  it("a user of a library's declarations gets the types of Admin's results", () => {
    assertDeclares(`
      import { Admin, Tenant } from "effect-dgen"
      export const get = (id: string) => Tenant.transact(Admin.workflows.get("Order", id))`)
    fs.renameSync(path.join(project, "main.d.ts"), path.join(project, "library.d.ts"))
    assertDeclares(`
      import type { DateTime, Effect } from "effect"
      import type { get } from "./library.js"
      declare const step: Effect.Success<ReturnType<typeof get>>["steps"]["items"][number]
      export const startedAt: DateTime.Utc = step.startedAt
      // @ts-expect-error
      export const outcome: number | undefined = step.exit?.outcome`)
  })

  it.each(Object.entries(SUBPATHS))(
    "a module that imports only effect-dgen/%s can export its values",
    (name, source) =>
      assertDeclares(`
      import * as ${name} from "effect-dgen/${name}"
      import * as Effect from "effect/Effect"
      import * as Schema from "effect/Schema"
      type Result<F> = F extends (...args: never) => infer R ? R : never
      declare const resultsOf: <T>(object: T) => { [K in keyof T & string]: Result<T[K]> }
      ${source}`)
  )
})

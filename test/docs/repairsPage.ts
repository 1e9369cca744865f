/** Runs the commands of docs/operations/workflow-repairs.md, as the page has them, against a store in a file. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Logger } from "effect"
import { DgenWorkflow, SqliteBackend, Tenant } from "effect-dgen"
import type { WorkflowEngine } from "effect/workflow"
import * as path from "node:path"
import { openLayer } from "../jobs/support.ts"
import { temporaryFolder } from "../support/temporary.ts"
import { run } from "../tools/cli/run.ts"
import { read } from "./documents.ts"

export const PAGE = "docs/operations/workflow-repairs.md"

/** Returns the commands of a section in their order: those of its listings, and those in its text that name an execution. */
export const commandsOf = (heading: string, page = PAGE): ReadonlyArray<string> => {
  const section = read(page).split(/^## /m).find((text) => text.startsWith(`${heading}\n`))
  assert.isDefined(section, `the page has no section "${heading}"`)
  return Array.from(
    section.matchAll(/^npx effect-dgen (.+?)(?: --store .*)?$|`(workflows [\w-]+ WORKFLOW EXECUTION_ID[^`]*)`/gm),
    ([, listed, inText]) => listed ?? inText!
  )
}

export const makeStore = () => {
  const filename = path.join(temporaryFolder(), "app.db")
  const runWords = (words: ReadonlyArray<string>) =>
    run([...words, "--store", `sqlite:${filename}`, "--tenant", "my-app"], { write: () => true })
  /** Runs a command for the execution "a" of "Order", and answers its question with yes. */
  const cli = (command: string) => {
    const words = command.replace("WORKFLOW EXECUTION_ID", "Order a").replaceAll("'", "").split(" ")
    return Effect.catchTag(runWords(words), "NotConfirmed", () => runWords([...words, "--yes"]))
  }
  const layer = DgenWorkflow.layer().pipe(
    Layer.provideMerge(Tenant.layer(["my-app"])),
    Layer.provide(SqliteBackend.layer({ filename })),
    Layer.provideMerge(Logger.layer([]))
  )
  return { cli, layer }
}

/** Starts a worker, and returns the effect that stops it. */
export const deploy = (worker: Layer.Layer<never, never, WorkflowEngine.WorkflowEngine>) =>
  openLayer(Layer.provide(worker, Layer.fresh(DgenWorkflow.layer({ shutdownGrace: 0 }))))

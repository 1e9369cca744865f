import { Effect } from "effect"
import { runTo } from "../../../src/internal/tools/cli/rootCommand.ts"
import type { Output } from "../../../src/internal/tools/cli/terminal/output.ts"

/** Runs a command and returns its standard output. Progress and notes are written to `err`. */
export const run = (args: ReadonlyArray<string>, err: Output["err"]) =>
  Effect.suspend(() => {
    const chunks: Array<string> = []
    const out = { write: (text: string) => chunks.push(text) }
    return Effect.map(runTo(args, { out, err }), () => chunks.join(""))
  })

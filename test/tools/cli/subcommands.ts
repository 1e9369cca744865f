import { Effect } from "effect"
import { run } from "./run.ts"

/** Returns the subcommands that the help of a command lists. Without words, these are the nouns and other commands. */
export const subcommandsOf = (...words: ReadonlyArray<string>) =>
  Effect.map(
    run([...words, "--help"], { write: () => true }),
    (help) => Array.from((help.split("SUBCOMMANDS")[1] ?? "").matchAll(/^ {2}([a-z-]+) /gm), ([, name]) => name!)
  )

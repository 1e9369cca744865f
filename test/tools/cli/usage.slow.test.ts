/** Tests what the CLI says about arguments that it cannot parse. */
import { assert, it } from "@effect/vitest"
import { Effect } from "effect"
import { UsageError } from "../../../src/internal/tools/cli/errors.ts"
import { run } from "./run.ts"
import { subcommandsOf } from "./subcommands.ts"

const quiet = { write: () => true }

it.live("a surplus argument of any command is refused with the help of that command", () =>
  Effect.gen(function*() {
    for (const noun of yield* subcommandsOf()) {
      const verbs = yield* subcommandsOf(noun)
      for (const words of [[noun], ...verbs.map((verb) => [noun, verb])]) {
        const help = yield* run([...words, "--help"], quiet)
        // This command takes any number of arguments.
        if (help.includes("<path...>")) continue
        const error = yield* Effect.flip(run([...words, ...Array.from({ length: 8 }, () => "1")], quiet))
        assert.instanceOf(error, UsageError, words.join(" "))
        assert.strictEqual((error as UsageError).help, help, words.join(" "))
      }
    }
  }))

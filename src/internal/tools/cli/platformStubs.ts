/**
 * Stubs for the platform services that Effect's CLI module requires. Only the terminal's columns and rows are real,
 * because the CLI has no file arguments and spawns no processes.
 */
import * as Effect from "effect/Effect"
import * as FileSystem from "effect/FileSystem"
import * as Layer from "effect/Layer"
import * as Path from "effect/Path"
import { ChildProcessSpawner, make } from "effect/process/ChildProcessSpawner"
import * as Stdio from "effect/Stdio"
import * as Terminal from "effect/Terminal"

const unsupported = (feature: string) => Effect.die(new Error(`effect-dgen: ${feature} is not supported`))

const terminal = Terminal.make({
  columns: Effect.sync(() => process.stdout.columns ?? 80),
  rows: Effect.sync(() => process.stdout.rows ?? 24),
  size: unsupported("Terminal.size"),
  readInput: unsupported("Terminal.readInput"),
  readLine: unsupported("Terminal.readLine"),
  display: () => unsupported("Terminal.display")
})

export const environment: Layer.Layer<
  FileSystem.FileSystem | Path.Path | Terminal.Terminal | ChildProcessSpawner | Stdio.Stdio
> = Layer.mergeAll(
  FileSystem.layerNoop({}),
  Path.layer,
  Layer.succeed(Terminal.Terminal, terminal),
  Layer.succeed(ChildProcessSpawner, make(() => unsupported("spawning a process"))),
  Stdio.layerTest({})
)

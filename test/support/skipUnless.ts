/** Skips tests that need a feature that the operating system or the build of Node lacks. The end of a run prints the reasons. */
import { spawnSync } from "node:child_process"
import { TestRunner } from "vitest"

const isPosix = () => process.platform !== "win32"

const hasProgram = (name: string, ...args: Array<string>) => () =>
  isPosix() && spawnSync(name, args, { stdio: "ignore" }).error === undefined

const FEATURES = {
  Temporal: () => "Temporal" in globalThis,
  Linux: () => process.platform === "linux",
  /** Windows cannot suspend a process, deliver SIGTERM to it, or report the signal with which it ended itself. */
  signals: isPosix,
  /** On Windows, creating one takes a privilege that most users lack. */
  "symbolic links": isPosix,
  "POSIX users and permissions": () => isPosix() && process.getuid !== undefined,
  "removal of open files": isPosix,
  bash: hasProgram("bash"),
  mkfifo: hasProgram("mkfifo"),
  prometheus: hasProgram("prometheus", "--version"),
  promtool: hasProgram("promtool"),
  ps: hasProgram("ps"),
  sh: hasProgram("sh")
}

/** Ends the running test as skipped if a feature is missing. Call it in a test that is not concurrent, or in `beforeEach`. */
export const skipUnless = (...features: ReadonlyArray<keyof typeof FEATURES>): void => {
  const missing = features.find((feature) => !FEATURES[feature]())
  if (missing !== undefined) TestRunner.getCurrentTest()!.context.skip(`needs ${missing}`)
}

/** Emulates a slower disk and a slower network. Both need Linux and a C compiler, whose output goes into `folder`. */
import { execFileSync, spawn } from "node:child_process"
import { once } from "node:events"
import * as path from "node:path"

const compile = (folder: string, name: string, ...flags: Array<string>): string => {
  const output = path.resolve(folder, name)
  execFileSync("cc", ["-O2", "-o", output, path.join(import.meta.dirname, `${name}.c`), ...flags])
  return output
}

/** Returns the environment variables that make every sync of a process slower by `micros`. */
export const slowSyncEnvironment = (folder: string, micros: number): NodeJS.ProcessEnv => ({
  LD_PRELOAD: compile(folder, "slowSync", "-shared", "-fPIC", "-ldl"),
  SLOW_SYNC_MICROS: `${Math.round(micros)}`
})

/** Returns the environment variables that make every read of a page by PostgreSQL slower by `micros`. */
export const slowReadEnvironment = (folder: string, micros: number): NodeJS.ProcessEnv => ({
  LD_PRELOAD: compile(folder, "slowRead", "-shared", "-fPIC", "-ldl"),
  SLOW_READ_MICROS: `${Math.round(micros)}`
})

/** Starts a proxy for a local port that adds `micros` to every round trip. It runs until this process exits. */
export const startDelayProxy = async (folder: string, port: number, micros: number): Promise<number> => {
  const proxy = spawn(compile(folder, "delayProxy"), [`${port}`, `${Math.round(micros / 2)}`], {
    stdio: ["ignore", "pipe", "inherit"]
  })
  const [line] = await once(proxy.stdout, "data")
  proxy.stdout.destroy()
  proxy.unref()
  return Number(String(line))
}

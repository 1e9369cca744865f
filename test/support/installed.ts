import { spawnSync, type SpawnSyncOptions } from "node:child_process"

/**
 * Runs an optional program, and returns false if it is not installed. Throws if the program fails, so that a mistake in
 * its arguments cannot skip the tests that need it.
 */
export const runIfInstalled = (program: string, args: ReadonlyArray<string>, options?: SpawnSyncOptions): boolean => {
  const { error, status, stderr } = spawnSync(program, args, options)
  // The search reports EACCES instead of ENOENT if the PATH has a folder that the user cannot read.
  if (["ENOENT", "EACCES"].includes((error as NodeJS.ErrnoException | undefined)?.code ?? "")) return false
  if (status !== 0) throw new Error(`${program} failed: ${error?.message ?? stderr}`)
  return true
}

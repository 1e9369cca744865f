import type { Backend } from "effect-dgen"

/** A backend whose directories lie under a root. */
export const withRootDirectory = (
  root: ReadonlyArray<string>,
  backend: Backend.Backend["Service"]
): Backend.Backend["Service"] => ({
  ...backend,
  directory: {
    open: (names) => backend.directory.open([...root, ...names]),
    remove: (names) => backend.directory.remove([...root, ...names])
  }
})

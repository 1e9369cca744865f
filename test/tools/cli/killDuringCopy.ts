/**
 * Preloaded into the CLI, this module kills the process as soon as it reports progress in copying. A signal from the
 * parent process could arrive after the copy has finished.
 */
const write = process.stderr.write.bind(process.stderr)

process.stderr.write = (text: string) => {
  const result = write(text)
  if (/copying .*\d0 %/.test(text)) process.kill(process.pid, "SIGKILL")
  return result
}

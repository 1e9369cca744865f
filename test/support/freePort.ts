/**
 * Ports for programs that cannot be told to choose their own.
 *
 * A port that the system has assigned and that is released again can be assigned to another test before the program
 * listens on it. Both tests would then talk to one server, until its owner stops it.
 */
import * as dgram from "node:dgram"
import { once } from "node:events"
import * as net from "node:net"

/** The range is below those from which Linux, macOS and Windows assign ports by default. */
const FIRST_PORT = 20_000
const PORT_COUNT = 12_000

const isListening = (socket: dgram.Socket | net.Server) => once(socket, "listening").then(() => true, () => false)

/** Returns a free TCP port. No other call, in any process, returns it until this process has exited. */
export const freePort = async (): Promise<number> => {
  for (let offset = 0; offset < PORT_COUNT; offset++) {
    const port = FIRST_PORT + (process.pid * 100 + offset) % PORT_COUNT
    // The UDP port with the same number is the reservation, because it does not hinder the program.
    const reservation = dgram.createSocket("udp4").unref()
    const isReserved = isListening(reservation)
    reservation.bind(port, "127.0.0.1")
    const probe = await isReserved ? net.createServer().listen(port, "127.0.0.1") : undefined
    if (probe !== undefined && await isListening(probe)) return once(probe.close(), "close").then(() => port)
    reservation.close()
  }
  throw new Error(`All ports from ${FIRST_PORT} to ${FIRST_PORT + PORT_COUNT - 1} are in use`)
}

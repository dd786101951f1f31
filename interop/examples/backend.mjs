// A follower for Node.js. Needs `npm install mqtt`.
// A crash before the position is saved repeats one message.
//
// A copy for other topics needs its own FILE, because followers that share a position skip messages.
// To change FILTER and keep the position, change the filter in FILE too.
import fs from "node:fs";
import mqtt from "mqtt";

const FILE = "position.json";
const FILTER = "sensors/#";
let saved = fs.existsSync(FILE) ? load() : null;

// A publisher may set User Properties with the same names. The broker's value comes first.
const first = (value) => (Array.isArray(value) ? value[0] : value);

function load() {
  const { filter = FILTER, ...position } = JSON.parse(fs.readFileSync(FILE));
  if (String(filter) !== String(FILTER)) fail(`${FILE} belongs to the follower of ${filter}`);
  return position;
}

function save({ generation, position }) {
  saved = { "resume-generation": first(generation), "resume-position": first(position) };
  fs.writeFileSync(`${FILE}.new`, JSON.stringify({ ...saved, filter: FILTER }));
  fs.renameSync(`${FILE}.new`, FILE);
}

function fail(reason) {
  console.error(reason);
  process.exit(1);
}

const client = mqtt.connect("mqtt://127.0.0.1:1883", {
  protocolVersion: 5,
  resubscribe: false, // or a reconnect would repeat the first SUBSCRIBE, with its outdated position
});
client.on("connect", () => {
  const userProperties = saved ?? { "previous-count": "0" };
  client.subscribe(FILTER, { qos: 1, rh: 2, properties: { userProperties } });
});
client.on("packetreceive", ({ cmd, granted, properties }) => {
  const report = properties?.userProperties;
  if (cmd === "suback") {
    if (granted[0] === 1) save(report);
    else fail(report?.resume ?? `SUBACK ${granted[0]}`); // for example 409 or 410
  }
  if (cmd === "disconnect" && report?.resume) fail(report.resume);
});
client.on("message", (topic, payload, { qos, properties }) => {
  console.log(topic, payload.toString());
  if (qos === 1) save(properties.userProperties);
});
client.on("error", (error) => console.error(error.message));
